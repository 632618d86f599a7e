//! Rotary position embedding (RoPE; Su et al., 2021) in the NeoX layout of Hugging Face checkpoints: among a head's first `dim`
//! elements, element `i` rotates with element `i + dim/2`. The rest of the head is unchanged (partial RoPE).

pub mod gpu;
mod training;

/// RoPE's cos/sin cache for a model's first positions.
#[derive(Clone, Debug)]
pub struct Rotary {
    table: Vec<f32>,
    half: usize,
}

impl Rotary {
    /// Angles `position · frequencies[i]`, in f32, for positions below `positions`.
    pub fn new(frequencies: &[f32], positions: usize) -> Self {
        Rotary::scaled(frequencies, 1.0, positions)
    }

    /// [`Rotary::new`] with cosines and sines multiplied by `scale`, as in YaRN.
    pub fn scaled(frequencies: &[f32], scale: f32, positions: usize) -> Self {
        let angles = (0..positions).flat_map(|position| frequencies.iter().map(move |f| position as f32 * f));
        Rotary::of_angles(&Vec::from_iter(angles), frequencies.len(), scale)
    }

    /// A table of any angles, `[positions, half]`.
    pub fn of_angles(angles: &[f32], half: usize, scale: f32) -> Self {
        let mut table = Vec::with_capacity(2 * angles.len());
        for row in angles.chunks(half.max(1)) {
            table.extend(row.iter().map(|angle| angle.cos() * scale));
            table.extend(row.iter().map(|angle| angle.sin() * scale));
        }
        Rotary { table, half }
    }

    /// Rotary dimension: the rotated elements per head.
    pub fn dim(&self) -> usize {
        2 * self.half
    }

    /// `[positions, 2, dim/2]`: a position's cosines, then its sines.
    pub fn table(&self) -> &[f32] {
        &self.table
    }

    /// Rotates each head of `heads`, `width` elements apiece, for `position`; `width` is at least [`Rotary::dim`].
    pub fn rotate(&self, position: usize, width: usize, heads: &mut [f32]) {
        let half = self.half;
        let at = position * 2 * half;
        let (cos, sin) = self.table[at..at + 2 * half].split_at(half);
        rotate_heads(heads, width, cos, sin);
    }
}

fn rotate_heads(heads: &mut [f32], width: usize, cos: &[f32], sin: &[f32]) {
    for head in heads.chunks_exact_mut(width) {
        let (first, second) = head.split_at_mut(cos.len());
        for (((a, b), c), s) in first.iter_mut().zip(second).zip(cos).zip(sin) {
            (*a, *b) = (*a * c - *b * s, *b * c + *a * s);
        }
    }
}

#[cfg(test)]
mod gpu_tests;
#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotate_turns_each_pair_by_its_angle() {
        let rotary = Rotary::new(&[1.0, 0.25], 9);
        let mut heads = vec![1.0, 2.0, 3.0, 4.0, 0.0, 1.0, 0.0, 0.0];
        rotary.rotate(8, 4, &mut heads);
        let (s, c) = 8f32.sin_cos();
        let (s2, c2) = 2f32.sin_cos();
        let expected = [c - 3.0 * s, 2.0 * c2 - 4.0 * s2, 3.0 * c + s, 4.0 * c2 + 2.0 * s2, 0.0, c2, 0.0, s2];
        for (a, b) in heads.iter().zip(expected) {
            assert!((a - b).abs() < 1e-6, "{a} {b}");
        }
    }

    #[test]
    fn rotate_is_identity_at_position_zero() {
        let mut head = vec![1.0, 2.0, 3.0, 4.0];
        Rotary::new(&[1.0, 0.5], 1).rotate(0, 4, &mut head);
        assert_eq!(head, [1.0, 2.0, 3.0, 4.0]);
    }

    #[test]
    fn partial_rope_leaves_rest_of_head() {
        let mut heads = vec![1.0, 0.0, 5.0, 6.0, 0.0, 1.0, 7.0, 8.0];
        Rotary::scaled(&[1.0], 2.0, 2).rotate(1, 4, &mut heads);
        let (s, c) = 1f32.sin_cos();
        let s = 2.0 * s;
        let c = 2.0 * c;
        assert_eq!(heads, [c, s, 5.0, 6.0, -s, c, 7.0, 8.0]);
    }
}
