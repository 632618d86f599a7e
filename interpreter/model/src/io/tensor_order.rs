//! Conversion between a matrix's layout in the checkpoint (transposed, interleaved QKV, conv taps) and in the decoder.

use rlhf_checkpoint::names::Form;
use tch::Tensor;

use crate::fault::Result;
use crate::io::rectangle::Rectangle;

/// Converts from the checkpoint's layout to the decoder's.
pub(crate) fn from_stored(form: Form, stored: &Tensor) -> Tensor {
    match form {
        Form::Transposed if stored.dim() == 2 => stored.tr(),
        Form::Interleaved(heads) => regrouped(stored, [heads, 3]),
        Form::Conv1d => stored.squeeze_dim(1),
        _ => stored.shallow_clone(),
    }
}

/// The inverse of [`from_stored`].
pub(crate) fn to_stored(form: Form, tensor: &Tensor) -> Tensor {
    match form {
        Form::Transposed if tensor.dim() == 2 => tensor.tr().contiguous(),
        Form::Interleaved(heads) => regrouped(tensor, [3, heads]),
        Form::Conv1d => tensor.unsqueeze(1),
        _ => tensor.shallow_clone(),
    }
}

/// Reads a rectangle of a tensor of this `shape`, both in the decoder's layout. `stored` reads a rectangle of the checkpoint's
/// matrix, given that matrix's number of columns.
pub(crate) fn read_rectangle(
    form: Form,
    shape: &[i64],
    wanted: &Rectangle,
    stored: impl Fn(i64, &Rectangle) -> Result<Tensor>,
) -> Result<Tensor> {
    let [height, pitch] = Rectangle::whole(shape).shape();
    let (own, across) = (&wanted.rows, &wanted.columns);
    match form {
        Form::Transposed if shape.len() == 2 => {
            let (rows, columns) = (across.clone(), own.clone());
            Ok(stored(height, &Rectangle { rows, columns })?.tr())
        }
        Form::Interleaved(heads) => {
            let width = height / (3 * heads);
            let read = |block: i64| {
                let moved = (block % heads * 3 + block / heads - block) * width;
                let rows = own.start.max(block * width) + moved..own.end.min((block + 1) * width) + moved;
                let columns = across.clone();
                stored(pitch, &Rectangle { rows, columns })
            };
            let blocks = (own.start / width..(own.end + width - 1) / width).map(read);
            Ok(Tensor::f_cat(&blocks.collect::<Result<Vec<_>>>()?, 0)?)
        }
        _ => stored(pitch, wanted),
    }
}

/// Reorders rows from `[outer, inner]` groups to `[inner, outer]` groups.
fn regrouped(tensor: &Tensor, [outer, inner]: [i64; 2]) -> Tensor {
    tensor.reshape([outer, inner, -1]).transpose(0, 1).reshape(tensor.size())
}

#[cfg(test)]
mod tests {
    use super::*;
    use tch::Kind;

    #[test]
    fn every_form_comes_back_as_it_was() {
        let matrix = Tensor::arange(12 * 5, (Kind::Float, tch::Device::Cpu)).view([12, 5]);
        for form in [Form::Plain, Form::Transposed, Form::Interleaved(2), Form::Conv1d] {
            let stored = to_stored(form, &matrix);
            assert_eq!(stored.size(), form.shape(&[12, 5]));
            assert!(from_stored(form, &stored).equal(&matrix), "{form:?}");
            let wanted = Rectangle { rows: 1..10, columns: 2..4 };
            let read =
                read_rectangle(form, &[12, 5], &wanted, |columns, part| Ok(part.of(&stored.view([-1, columns]))));
            assert_eq!(read.ok(), Some(wanted.of(&matrix)), "{form:?}");
        }
    }

    #[test]
    fn interleaved_heads_become_queries_then_keys_then_values() -> Result<()> {
        // Two heads of width 1: q0 k0 v0 q1 k1 v1.
        let stored = Tensor::from_slice(&[0i64, 10, 20, 1, 11, 21]);
        let read = Vec::<i64>::try_from(from_stored(Form::Interleaved(2), &stored))?;
        assert_eq!(read, [0, 1, 10, 11, 20, 21]);
        Ok(())
    }
}
