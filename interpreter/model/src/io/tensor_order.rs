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

/// Reads a rectangle of a tensor of this `shape`, both in the decoder's layout. `read_stored` reads a rectangle of the checkpoint's
/// matrix, given that matrix's number of columns.
pub(crate) fn read_rectangle(
    form: Form,
    shape: &[i64],
    wanted: &Rectangle,
    read_stored: impl Fn(i64, &Rectangle) -> Result<Tensor>,
) -> Result<Tensor> {
    let [height, width] = Rectangle::whole(shape).shape();
    let wanted_rows = &wanted.rows;
    let wanted_columns = &wanted.columns;

    match form {
        Form::Transposed if shape.len() == 2 => {
            let rows = wanted_columns.clone();
            let columns = wanted_rows.clone();
            Ok(read_stored(height, &Rectangle { rows, columns })?.tr())
        }
        Form::Interleaved(heads) => {
            // A block is one head's rows of Q, K or V. The decoder orders blocks `[3, heads]`, the file `[heads, 3]`.
            let head_dim = height / (3 * heads);
            let read = |block: i64| {
                let head = block % heads;
                let projection = block / heads;
                let stored_block = head * 3 + projection;
                let shift = (stored_block - block) * head_dim;
                let start = wanted_rows.start.max(block * head_dim);
                let end = wanted_rows.end.min((block + 1) * head_dim);
                let rows = start + shift..end + shift;
                let columns = wanted_columns.clone();
                read_stored(width, &Rectangle { rows, columns })
            };
            let blocks = (wanted_rows.start / head_dim..(wanted_rows.end + head_dim - 1) / head_dim).map(read);
            Ok(Tensor::f_cat(&blocks.collect::<Result<Vec<_>>>()?, 0)?)
        }
        _ => read_stored(width, wanted),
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
    fn stored_layout_round_trips_for_every_form() {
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
    fn from_stored_deinterleaves_qkv() -> Result<()> {
        // Two heads of width 1: q0 k0 v0 q1 k1 v1.
        let stored = Tensor::from_slice(&[0i64, 10, 20, 1, 11, 21]);
        let read = Vec::<i64>::try_from(from_stored(Form::Interleaved(2), &stored))?;
        assert_eq!(read, [0, 1, 10, 11, 20, 21]);
        Ok(())
    }
}
