//! Conversion between a matrix's layout in the checkpoint (transposed, interleaved QKV, conv taps) and in the decoder.

use rlhf_checkpoint::names::Form;
use tch::Tensor;

use crate::fault::Result;
use crate::model::io::rectangle::Rectangle;

/// Layout conversions of a [`Form`].
pub(crate) trait FormLayout {
    /// Converts from the checkpoint's layout to the decoder's.
    fn read(self, stored: &Tensor) -> Tensor;

    /// The inverse of [`FormLayout::read`].
    fn stored(self, tensor: &Tensor) -> Tensor;

    /// Reads a rectangle of a tensor of this `shape`, both in the decoder's layout. `stored` reads a rectangle of the checkpoint's
    /// matrix, given that matrix's number of columns.
    fn read_rectangle(
        self,
        shape: &[i64],
        wanted: &Rectangle,
        stored: impl Fn(i64, &Rectangle) -> Result<Tensor>,
    ) -> Result<Tensor>;
}

impl FormLayout for Form {
    fn read(self, stored: &Tensor) -> Tensor {
        match self {
            Form::Transposed if stored.dim() == 2 => stored.tr(),
            Form::Interleaved(heads) => regrouped(stored, [heads, 3]),
            Form::Conv1d => stored.squeeze_dim(1),
            _ => stored.shallow_clone(),
        }
    }

    fn stored(self, tensor: &Tensor) -> Tensor {
        match self {
            Form::Transposed if tensor.dim() == 2 => tensor.tr().contiguous(),
            Form::Interleaved(heads) => regrouped(tensor, [3, heads]),
            Form::Conv1d => tensor.unsqueeze(1),
            _ => tensor.shallow_clone(),
        }
    }

    fn read_rectangle(
        self,
        shape: &[i64],
        wanted: &Rectangle,
        stored: impl Fn(i64, &Rectangle) -> Result<Tensor>,
    ) -> Result<Tensor> {
        let (
            [rows, columns],
            Rectangle {
                rows: own,
                columns: across,
            },
        ) = (Rectangle::whole(shape).shape(), wanted.clone());
        match self {
            Form::Transposed if shape.len() == 2 => Ok(stored(
                rows,
                &Rectangle {
                    rows: across,
                    columns: own,
                },
            )?
            .tr()),
            Form::Interleaved(heads) => {
                let width = rows / (3 * heads);
                let read = |block: i64| {
                    let moved = (block % heads * 3 + block / heads - block) * width;
                    let rows = own.start.max(block * width) + moved
                        ..own.end.min((block + 1) * width) + moved;
                    stored(
                        columns,
                        &Rectangle {
                            rows,
                            columns: across.clone(),
                        },
                    )
                };
                let blocks = (own.start / width..(own.end + width - 1) / width).map(read);
                Ok(Tensor::f_cat(&blocks.collect::<Result<Vec<_>>>()?, 0)?)
            }
            _ => stored(columns, wanted),
        }
    }
}

/// Reorders rows from `[outer, inner]` groups to `[inner, outer]` groups.
fn regrouped(tensor: &Tensor, [outer, inner]: [i64; 2]) -> Tensor {
    tensor
        .reshape([outer, inner, -1])
        .transpose(0, 1)
        .reshape(tensor.size())
}

#[cfg(test)]
mod tests {
    use super::*;
    use tch::Kind;

    #[test]
    fn every_form_comes_back_as_it_was() {
        let matrix = Tensor::arange(12 * 5, (Kind::Float, tch::Device::Cpu)).view([12, 5]);
        for form in [
            Form::Plain,
            Form::Transposed,
            Form::Interleaved(2),
            Form::Conv1d,
        ] {
            let stored = form.stored(&matrix);
            assert_eq!(stored.size(), form.shape(&[12, 5]));
            assert!(form.read(&stored).equal(&matrix), "{form:?}");
            let wanted = Rectangle {
                rows: 1..10,
                columns: 2..4,
            };
            let read = form.read_rectangle(&[12, 5], &wanted, |columns, part| {
                Ok(part.of(&stored.view([-1, columns])))
            });
            assert_eq!(read.ok(), Some(wanted.of(&matrix)), "{form:?}");
        }
    }

    #[test]
    fn interleaved_heads_become_queries_then_keys_then_values() -> Result<()> {
        // Two heads of width 1: q0 k0 v0 q1 k1 v1.
        let stored = Tensor::from_slice(&[0i64, 10, 20, 1, 11, 21]);
        let read = Vec::<i64>::try_from(Form::Interleaved(2).read(&stored))?;
        assert_eq!(read, [0, 1, 10, 11, 20, 21]);
        Ok(())
    }
}
