//! Typed views of device memory, and the structs that pass them to kernels.

use std::marker::PhantomData;

use tch::{Device, Kind, Tensor};

use crate::KernelError;

/// Read-only view of `len` elements of device memory.
#[derive(Clone, Copy, Debug)]
pub struct Span<'a, T> {
    address: u64,
    len: usize,
    kind: Kind,
    borrowed: PhantomData<&'a [T]>,
}

/// Writable view of `len` elements of device memory.
#[derive(Debug)]
pub struct Out<'a, T> {
    span: Span<'a, T>,
    borrowed: PhantomData<&'a mut [T]>,
}

/// Element type of a span.
pub trait Element {
    /// The dtypes it accepts.
    const KINDS: &'static [Kind];
}

/// f32, bf16 or f16; kernels dispatch on the dtype at run time.
#[derive(Clone, Copy, Debug)]
pub enum Real {}

/// bf16, the operands of tensor cores.
#[derive(Clone, Copy, Debug)]
pub enum Bf16 {}

/// Elements that are only copied: f64 or [`Real`].
#[derive(Clone, Copy, Debug)]
pub enum Moved {}

/// A moment of AdamW: f32, or a byte.
#[derive(Clone, Copy, Debug)]
pub enum Moment {}

macro_rules! elements {
    ($($type:ty: $($kind:ident)*;)*) => {
        $(impl Element for $type { const KINDS: &'static [Kind] = &[$(Kind::$kind),*]; })*
    };
}
elements! {
    Real: Float BFloat16 Half;
    Bf16: BFloat16;
    Moved: Float BFloat16 Half Double;
    Moment: Float Uint8;
    u8: Uint8;
    f32: Float;
    f64: Double;
    i64: Int64;
    i32: Int;
}

/// `struct Floats` of `device.h`.
#[derive(Clone, Copy, Debug)]
#[repr(C)]
pub(crate) struct Floats {
    start: u64,
    kind: u64,
}

impl Floats {
    /// A null pointer, for an absent optional argument.
    pub(crate) const NULL: Floats = Floats { start: 0, kind: 0 };
}

/// A kernel's metadata (offsets, lengths, addresses) as i64 in device memory.
#[derive(Debug)]
pub(crate) struct IndexTable(Tensor);

impl IndexTable {
    pub(crate) fn new(entries: &[i64], device: Device) -> Result<Self, KernelError> {
        let entries = Tensor::f_from_slice(entries).and_then(|entries| entries.f_to_device(device));
        Ok(IndexTable(entries.map_err(KernelError::backend)?))
    }

    /// Overwrites the table in stream order. Its address stays only if the length does; a captured CUDA graph then reads the
    /// new values.
    pub(crate) fn refill(&mut self, entries: &[i64]) -> Result<(), KernelError> {
        if entries.len() != self.0.numel() {
            *self = IndexTable::new(entries, self.0.device())?;
            return Ok(());
        }
        let entries = Tensor::f_from_slice(entries).and_then(|entries| self.0.f_copy_(&entries));
        entries.map_err(KernelError::backend)
    }

    /// Address of entry `index`.
    pub(crate) fn start(&self, index: usize) -> u64 {
        self.0.data_ptr() as u64 + (index * size_of::<i64>()) as u64
    }
}

/// `struct StepCounter` of `device.h`.
#[derive(Clone, Copy, Debug)]
#[repr(C)]
pub(crate) struct StepCounter {
    done: u64,
    count: u64,
}

impl StepCounter {
    /// `done`, `[1]`, counts completed steps; the first entry of `table` is the total.
    pub(crate) fn new(done: Span<i64>, table: &IndexTable) -> Result<Self, KernelError> {
        done.expect_len(1, "counter of steps")?;
        Ok(StepCounter { done: done.start(), count: table.start(0) })
    }
}

impl<'a, T: Element> Span<'a, T> {
    /// All elements of a contiguous tensor on a GPU.
    pub fn of(tensor: &'a Tensor) -> Result<Self, KernelError> {
        let kind = tensor.kind();
        let device = tensor.device();
        let on_gpu = cfg_select! {
            // The tests' emulator runs kernels on the CPU.
            test => device == super::test_device::device(),
            _ => device.is_cuda(),
        };
        if !on_gpu || !tensor.is_contiguous() || !T::KINDS.contains(&kind) {
            return Err(KernelError::invalid(format!(
                "expected a contiguous tensor of {:?} on a GPU, found {kind:?} on {device:?}",
                T::KINDS
            )));
        }
        Ok(Span { address: tensor.data_ptr() as u64, len: tensor.numel(), kind, borrowed: PhantomData })
    }
}

impl<'a, T: Element> Out<'a, T> {
    /// All elements of a contiguous tensor on a GPU.
    pub fn of(tensor: &'a mut Tensor) -> Result<Self, KernelError> {
        Ok(Out { span: Span::of(tensor)?, borrowed: PhantomData })
    }
}

impl<T> Span<'_, T> {
    /// Number of elements.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The dtype.
    pub fn kind(&self) -> Kind {
        self.kind
    }

    /// Address of the first element.
    pub(crate) fn start(&self) -> u64 {
        self.address
    }

    /// Fails unless the span has `len` elements; `what` names them in the error.
    #[track_caller]
    pub(crate) fn expect_len(&self, len: usize, what: &str) -> Result<(), KernelError> {
        if self.len == len {
            Ok(())
        } else {
            Err(KernelError::invalid(format!("expected {len} {what}, found {}", self.len)))
        }
    }
}

impl Span<'_, Real> {
    pub(crate) fn floats(&self) -> Floats {
        Floats { start: self.address, kind: kind_code(self.kind) }
    }
}

/// `enum Kind` of `device.h`, for kinds of [`Real`].
pub(crate) fn kind_code(kind: Kind) -> u64 {
    let kinds = [Kind::Float, Kind::BFloat16, Kind::Half];
    let code = kinds.iter().position(|real| *real == kind);
    code.expect("the dtype is not f32, bf16 or f16") as u64
}

impl<'a, T> std::ops::Deref for Out<'a, T> {
    type Target = Span<'a, T>;

    fn deref(&self) -> &Span<'a, T> {
        &self.span
    }
}
