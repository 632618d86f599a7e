//! Weights as slices: views of tensor storage that kernels read without copying.

use half::bf16;
use tch::{Device, Kind, Tensor};

use crate::KernelError;

/// Elements of a weight, in the precision they are stored in.
#[derive(Clone, Copy, Debug)]
pub enum Elements<'a> {
    /// IEEE single precision.
    F32(&'a [f32]),
    /// bfloat16.
    Bf16(&'a [bf16]),
    /// bfloat16 that stands for f32: no kernel rounds the other factor of a product.
    F32InBf16(&'a [bf16]),
    /// 4-bit NormalFloat.
    Nf4(crate::nf4::Nf4Rows<'a>),
}

/// A row-major weight matrix `[rows, columns]`; for a linear layer, `[out, in]`.
#[derive(Clone, Copy, Debug)]
pub struct Matrix<'a> {
    /// `rows × columns` elements.
    pub elements: Elements<'a>,
    /// Output features.
    pub rows: usize,
    /// Input features.
    pub columns: usize,
}

impl<'a> Elements<'a> {
    /// Number of elements.
    pub fn len(&self) -> usize {
        match self {
            Elements::F32(x) => x.len(),
            Elements::Bf16(x) | Elements::F32InBf16(x) => x.len(),
            Elements::Nf4(x) => x.len(),
        }
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The memory that the elements are stored in.
    #[cfg(target_arch = "x86_64")]
    pub(crate) fn addresses(&self) -> std::ops::Range<*const u8> {
        fn of<E>(elements: &[E]) -> std::ops::Range<*const u8> {
            let range = elements.as_ptr_range();
            range.start.cast()..range.end.cast()
        }

        match self {
            Elements::F32(x) => of(x),
            Elements::Bf16(x) | Elements::F32InBf16(x) => of(x),
            Elements::Nf4(x) => of(x.blocks()),
        }
    }

    /// A copy in f32.
    pub fn to_f32(&self) -> Vec<f32> {
        match self {
            Elements::F32(x) => x.to_vec(),
            Elements::Nf4(x) => x.to_f32(),
            Elements::Bf16(x) | Elements::F32InBf16(x) => x.iter().map(|x| x.to_f32()).collect(),
        }
    }

    /// The elements of a contiguous CPU tensor in f32 or bf16; an error for any other tensor.
    ///
    /// Nothing may write to the tensor's storage while the slice lives: libtorch does not know of the borrow, and
    /// a shallow clone elsewhere could. Models are written only by the optimizer, which takes them mutably.
    pub fn of(tensor: &'a Tensor) -> Result<Self, KernelError> {
        if tensor.device() != Device::Cpu {
            return Err(KernelError::invalid(format!(
                "expected a tensor on the CPU, found one on {:?}",
                tensor.device()
            )));
        }
        if !tensor.is_contiguous() {
            return Err(KernelError::invalid("expected a contiguous tensor"));
        }
        let len = tensor.numel();
        let data = tensor.data_ptr();
        if len == 0 {
            return Err(KernelError::invalid("expected a tensor with elements"));
        }

        match tensor.kind() {
            // SAFETY: a contiguous CPU f32 tensor owns `len` aligned elements at `data`, alive as long as it.
            Kind::Float => Ok(Elements::F32(unsafe { std::slice::from_raw_parts(data as *const f32, len) })),
            // SAFETY: as above; `bf16` is a transparent `u16` in libtorch's layout.
            Kind::BFloat16 => Ok(Elements::Bf16(unsafe { std::slice::from_raw_parts(data as *const bf16, len) })),
            other => Err(KernelError::invalid(format!("expected f32 or bf16, found {other:?}"))),
        }
    }
}

impl<'a> Matrix<'a> {
    /// The elements of a two-dimensional tensor.
    pub fn of(tensor: &'a Tensor) -> Result<Self, KernelError> {
        let &[rows, columns] = tensor.size().as_slice() else {
            return Err(KernelError::invalid(format!("expected a matrix, found {:?}", tensor.size())));
        };
        Ok(Matrix { elements: Elements::of(tensor)?, rows: rows as usize, columns: columns as usize })
    }

    /// Marks bf16 weights, so that their products do not round the inputs to bf16.
    pub fn with_f32_inputs(self) -> Self {
        match self.elements {
            Elements::Bf16(x) => Matrix { elements: Elements::F32InBf16(x), ..self },
            _ => self,
        }
    }

    /// `count` rows from row `first` on.
    pub fn part(&self, first: usize, count: usize) -> Matrix<'a> {
        let span = first * self.columns..(first + count) * self.columns;
        Matrix {
            elements: match self.elements {
                Elements::F32(x) => Elements::F32(&x[span]),
                Elements::Bf16(x) => Elements::Bf16(&x[span]),
                Elements::F32InBf16(x) => Elements::F32InBf16(&x[span]),
                Elements::Nf4(x) => Elements::Nf4(x.part(first, count)),
            },
            rows: count,
            columns: self.columns,
        }
    }

    /// Row `r` in f32.
    pub fn row(&self, r: usize) -> impl Iterator<Item = f32> + 'a {
        self.part(r, 1).elements.to_f32().into_iter()
    }
}

/// Asks Linux to back a contiguous CPU tensor with transparent huge pages; call it before the first write. Decoding a few
/// sequences streams all weights in every step, and with small pages TLB misses limit its bandwidth.
pub fn prefer_huge_pages(tensor: &Tensor) {
    #[cfg(target_os = "linux")]
    if tensor.device() == Device::Cpu && tensor.is_contiguous() {
        const HUGE_PAGE: usize = 2 << 20;
        let start = tensor.data_ptr().cast::<u8>();
        let bytes = tensor.numel() * tensor.kind().elt_size_in_bytes();
        let padding = start.align_offset(HUGE_PAGE).min(bytes);
        let len = (bytes - padding) / HUGE_PAGE * HUGE_PAGE;
        // SAFETY: the range lies in the tensor, and the advice changes no contents. A refusal only costs speed.
        unsafe { libc::madvise(start.add(padding).cast(), len, libc::MADV_HUGEPAGE) };
    }
    let _ = tensor;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matrix_reads_f32_and_bf16_tensors() -> Result<(), KernelError> {
        let tensor = Tensor::from_slice(&[1f32, 2.0, 3.0, 4.0, 5.0, 6.0]).reshape([2, 3]);
        assert_eq!(Matrix::of(&tensor)?.row(1).collect::<Vec<_>>(), [4.0, 5.0, 6.0]);
        let half = tensor.to_kind(Kind::BFloat16);
        assert_eq!(Matrix::of(&half)?.row(0).collect::<Vec<_>>(), [1.0, 2.0, 3.0]);
        Ok(())
    }

    #[test]
    fn matrix_refuses_unsupported_strides_dtypes_and_ranks() {
        let tensor = Tensor::from_slice(&[1f32, 2.0, 3.0, 4.0]).reshape([2, 2]);
        assert!(Elements::of(&tensor.tr()).is_err());
        assert!(Elements::of(&tensor.to_kind(Kind::Double)).is_err());
        assert!(Matrix::of(&tensor.get(0)).is_err());
    }
}
