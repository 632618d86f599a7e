//! The activation layout of CPU decoding: panels of sixteen rows, feature-major within a panel.

use std::ops::Range;

use tch::{Kind, Tensor};

use crate::storage::Elements;

/// Rows side by side in one panel.
pub const LANES: usize = 16;

/// One feature of the sixteen rows of a panel: a cache line.
#[repr(C, align(64))]
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Lanes(pub [f32; LANES]);

impl Lanes {
    /// All zero.
    pub const ZERO: Lanes = Lanes([0.0; LANES]);

    pub(crate) fn floats(lanes: &[Lanes]) -> &[f32] {
        // SAFETY: `Lanes` is `repr(C)` with sixteen f32 and no padding.
        unsafe { std::slice::from_raw_parts(lanes.as_ptr().cast(), lanes.len() * LANES) }
    }

    pub(crate) fn floats_mut(lanes: &mut [Lanes]) -> &mut [f32] {
        // SAFETY: `Lanes` is `repr(C)` with sixteen f32 and no padding.
        unsafe { std::slice::from_raw_parts_mut(lanes.as_mut_ptr().cast(), lanes.len() * LANES) }
    }
}

/// `[rows, features]` activations in f32, stored as `[panel][feature][lane]`.
///
/// Padding lanes past the last row hold finite values that nothing reads.
#[derive(Clone, Debug, Default)]
pub struct Panels {
    data: Vec<Lanes>,
    rows: usize,
    features: usize,
}

impl Panels {
    /// An empty buffer for rows of this width.
    pub fn new(features: usize) -> Self {
        Panels { data: Vec::new(), rows: 0, features }
    }

    /// From row-major `[rows, features]`.
    pub fn from_rows(values: &[f32], features: usize) -> Self {
        let mut panels = Panels::new(features);
        panels.resize(values.len() / features);
        for (r, row) in values.chunks_exact(features).enumerate() {
            panels.set_row(r, row.iter().copied());
        }
        panels
    }

    /// Sets the number of rows; their values are unspecified but finite.
    pub fn resize(&mut self, rows: usize) {
        self.rows = rows;
        self.data.resize(rows.div_ceil(LANES) * self.features, Lanes::ZERO);
    }

    /// Sets the row width; the values are unspecified but finite.
    pub fn widen(&mut self, features: usize) {
        self.features = features;
        self.resize(self.rows);
    }

    /// Resizes to `rows` rows of zeros.
    pub fn clear(&mut self, rows: usize) {
        self.resize(rows);
        self.data.fill(Lanes::ZERO);
    }

    /// Number of rows.
    pub fn rows(&self) -> usize {
        self.rows
    }

    /// Features per row.
    pub fn features(&self) -> usize {
        self.features
    }

    /// Number of panels.
    pub fn panels(&self) -> usize {
        self.rows.div_ceil(LANES)
    }

    /// Lanes of panel `p` that hold rows.
    pub fn live(&self, p: usize) -> usize {
        (self.rows - p * LANES).min(LANES)
    }

    /// Panel `p`: one [`Lanes`] per feature.
    pub fn panel(&self, p: usize) -> &[Lanes] {
        &self.data[self.span(p)]
    }

    /// All panels, contiguous.
    #[cfg(target_arch = "x86_64")]
    pub(crate) fn data(&self) -> &[Lanes] {
        &self.data
    }

    /// Panel `p`, for writing.
    pub fn panel_mut(&mut self, p: usize) -> &mut [Lanes] {
        let span = self.span(p);
        &mut self.data[span]
    }

    /// All panels, for writing.
    pub(crate) fn data_mut(&mut self) -> &mut [Lanes] {
        &mut self.data
    }

    /// All elements, flat: feature `f` of row `r` is at [`Panels::index`].
    pub(crate) fn floats_mut(&mut self) -> &mut [f32] {
        Lanes::floats_mut(&mut self.data)
    }

    /// Offset of feature `f` of row `r` in [`Panels::floats_mut`], for rows of width `features`.
    pub(crate) fn index(features: usize, r: usize, f: usize) -> usize {
        ((r / LANES) * features + f) * LANES + r % LANES
    }

    fn span(&self, p: usize) -> Range<usize> {
        p * self.features..(p + 1) * self.features
    }

    /// Writes row `r`.
    pub fn set_row(&mut self, r: usize, values: impl Iterator<Item = f32>) {
        let lane = r % LANES;
        for (to, value) in self.panel_mut(r / LANES).iter_mut().zip(values) {
            to.0[lane] = value;
        }
    }

    /// Reads row `r`.
    pub fn row(&self, r: usize) -> impl Iterator<Item = f32> + '_ {
        let lane = r % LANES;
        self.panel(r / LANES).iter().map(move |lanes| lanes.0[lane])
    }

    /// Row-major `[rows, features]`.
    pub fn to_rows(&self) -> Vec<f32> {
        (0..self.rows).flat_map(|r| self.row(r)).collect()
    }

    /// Adds panels of the same shape.
    pub fn add(&mut self, other: &Panels) {
        assert_eq!((self.rows, self.features), (other.rows, other.features));
        for (to, x) in self.data.iter_mut().zip(&other.data) {
            to.0.iter_mut().zip(x.0).for_each(|(to, x)| *to += x);
        }
    }

    /// A flat copy in panel layout, to send to other ranks: a message in flight must survive the next write here.
    pub fn to_tensor(&self) -> Tensor {
        Tensor::from_slice(Lanes::floats(&self.data))
    }

    /// An uninitialised receive buffer for [`Panels::to_tensor`] of `[rows, features]`.
    pub fn empty_tensor(rows: usize, features: usize) -> Tensor {
        let len = rows.div_ceil(LANES) * LANES * features;
        Tensor::empty([len as i64], (Kind::Float, tch::Device::Cpu))
    }

    /// Copies from a [`Panels::to_tensor`] of the same shape.
    pub fn copy_tensor(&mut self, tensor: &Tensor) {
        let floats = floats(tensor);
        self.floats_mut().copy_from_slice(floats);
    }

    /// Adds `factor` times row `from` of `other` to row `r`.
    pub fn add_row(&mut self, r: usize, other: &Panels, from: usize, factor: f32) {
        let to = r % LANES;
        let lane = from % LANES;
        let source = other.panel(from / LANES);
        for (sum, x) in self.panel_mut(r / LANES).iter_mut().zip(source) {
            sum.0[to] += factor * x.0[lane];
        }
    }

    /// Copies some features of `other`, which has as many rows, to the features from `first` on.
    pub fn copy_features(&mut self, first: usize, other: &Panels, features: impl Iterator<Item = usize> + Clone) {
        for p in 0..self.panels() {
            for (to, from) in self.panel_mut(p)[first..].iter_mut().zip(features.clone()) {
                *to = other.panel(p)[from];
            }
        }
    }

    /// The given rows, in the given order.
    pub fn gather(&self, rows: &[usize]) -> Panels {
        let mut chosen = Panels::new(self.features);
        chosen.resize(rows.len());
        for (to, &from) in rows.iter().enumerate() {
            chosen.set_row(to, self.row(from));
        }
        chosen
    }
}

/// The elements of a tensor made by [`Panels::to_tensor`] or [`Panels::empty_tensor`].
fn floats(tensor: &Tensor) -> &[f32] {
    match Elements::of(tensor) {
        Ok(Elements::F32(floats)) => floats,
        other => panic!("expected panels in f32 on the CPU, found {other:?}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn panels_round_trip_rows() {
        let values: Vec<f32> = (0..19 * 5).map(|i| i as f32).collect();
        let panels = Panels::from_rows(&values, 5);
        assert_eq!(panels.panels(), 2);
        assert_eq!(panels.live(1), 3);
        assert_eq!(panels.to_rows(), values);
        assert_eq!(panels.gather(&[18, 0]).to_rows(), [&values[90..], &values[..5]].concat());
    }

    #[test]
    fn panels_round_trip_through_tensor_and_add() {
        let values: Vec<f32> = (0..19 * 5).map(|i| i as f32).collect();
        let panels = Panels::from_rows(&values, 5);
        let tensor = panels.to_tensor();
        assert_eq!(tensor.size(), Panels::empty_tensor(19, 5).size());

        let mut other = Panels::new(5);
        other.clear(19);
        other.copy_tensor(&tensor);
        other.add(&panels);
        let twice: Vec<f32> = values.iter().map(|x| 2.0 * x).collect();
        assert_eq!(other.to_rows(), twice);
    }
}
