//! Memory of a GPU as typed spans.

use std::marker::PhantomData;

use tch::{Device, Kind, Tensor};

/// `len` elements in the memory of a GPU, which a kernel reads.
#[derive(Clone, Copy, Debug)]
pub struct Span<'a, T> {
    at: u64,
    len: usize,
    kind: Kind,
    borrowed: PhantomData<&'a [T]>,
}

/// `len` elements in the memory of a GPU, which a kernel writes, or reads and writes.
#[derive(Debug)]
pub struct Out<'a, T> {
    span: Span<'a, T>,
    borrowed: PhantomData<&'a mut [T]>,
}

/// What a span may hold.
pub trait Element {
    /// In libtorch's words.
    const KINDS: &'static [Kind];
}

/// Numbers in f32, bf16 or f16: kernels find out which when they run.
#[derive(Clone, Copy, Debug)]
pub enum Real {}

/// Numbers that are only moved: f64 or [`Real`].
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
    /// In place of numbers that are not wanted.
    pub(crate) const NOWHERE: Floats = Floats { start: 0, kind: 0 };
}

/// Numbers by which kernels find their way, in the memory of their GPU.
#[derive(Debug)]
pub(crate) struct Numbers(Tensor);

impl Numbers {
    pub(crate) fn new(numbers: &[i64], device: Device) -> Result<Self, String> {
        let numbers = Tensor::f_from_slice(numbers).and_then(|numbers| numbers.f_to_device(device));
        Ok(Numbers(numbers.map_err(|e| e.to_string())?))
    }

    /// Puts others in their place, in the order of what is queued. Only as many have the same place: a recorded launch
    /// then reads them.
    pub(crate) fn refill(&mut self, numbers: &[i64]) -> Result<(), String> {
        if numbers.len() != self.0.numel() {
            *self = Numbers::new(numbers, self.0.device())?;
            return Ok(());
        }
        let numbers = Tensor::f_from_slice(numbers).and_then(|numbers| self.0.f_copy_(&numbers));
        numbers.map_err(|e| e.to_string())
    }

    /// Where number `at` is.
    pub(crate) fn start(&self, at: usize) -> u64 {
        self.0.data_ptr() as u64 + (at * size_of::<i64>()) as u64
    }
}

/// `struct Step` of `device.h`.
#[derive(Clone, Copy, Debug)]
#[repr(C)]
pub(crate) struct Step {
    done: u64,
    count: u64,
}

impl Step {
    /// What `done`, `[1]`, counts, of as many steps as the first number of `table` says.
    pub(crate) fn new(done: Span<i64>, table: &Numbers) -> Result<Self, String> {
        done.holds(1, "counter of steps")?;
        Ok(Step {
            done: done.start(),
            count: table.start(0),
        })
    }
}

impl<'a, T: Element> Span<'a, T> {
    /// All elements of a contiguous tensor on a GPU.
    pub fn of(tensor: &'a Tensor) -> Result<Self, String> {
        let (kind, device) = (tensor.kind(), tensor.device());
        // Tests run kernels on the CPU.
        let on_gpu = device.is_cuda() || cfg!(test) && device == Device::Cpu;
        if !on_gpu || !tensor.is_contiguous() || !T::KINDS.contains(&kind) {
            return Err(format!(
                "expected a contiguous tensor of {:?} on a GPU, found {kind:?} on {device:?}",
                T::KINDS
            ));
        }
        Ok(Span {
            at: tensor.data_ptr() as u64,
            len: tensor.numel(),
            kind,
            borrowed: PhantomData,
        })
    }
}

impl<'a, T: Element> Out<'a, T> {
    /// All elements of a contiguous tensor on a GPU.
    pub fn of(tensor: &'a mut Tensor) -> Result<Self, String> {
        Ok(Out {
            span: Span::of(tensor)?,
            borrowed: PhantomData,
        })
    }
}

impl<T> Span<'_, T> {
    /// Elements.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// What they are.
    pub fn kind(&self) -> Kind {
        self.kind
    }

    /// Where the first is.
    pub(crate) fn start(&self) -> u64 {
        self.at
    }

    /// An error unless there are `len`, which is `what`.
    pub(crate) fn holds(&self, len: usize, what: &str) -> Result<(), String> {
        if self.len == len {
            Ok(())
        } else {
            Err(format!("expected {len} {what}, found {}", self.len))
        }
    }
}

impl Span<'_, Real> {
    pub(crate) fn floats(&self) -> Floats {
        Floats {
            start: self.at,
            kind: number(self.kind),
        }
    }
}

/// `enum Kind` of `device.h`, for kinds of [`Real`].
pub(crate) fn number(kind: Kind) -> u64 {
    let kinds = [Kind::Float, Kind::BFloat16, Kind::Half];
    let number = kinds.iter().position(|real| *real == kind);
    number.expect("reals have one of these kinds") as u64
}

impl<'a, T> std::ops::Deref for Out<'a, T> {
    type Target = Span<'a, T>;

    fn deref(&self) -> &Span<'a, T> {
        &self.span
    }
}
