//! CPU tensors as slices. libtorch does not know of the borrows: callers pass tensors that do not overlap.
//!
//! Kernels compute in f32. A bf16 tensor is widened and rounded a chunk at a time, by the thread that works on the chunk.

use std::ops::Deref;

use half::bf16;
use tch::kind::Element;
use tch::{Device, Kind, Tensor};

use crate::linear::tile::WeightElement;
use crate::math::round_to_bf16;
use crate::parallel::{CHUNK, SharedSlice, for_each, rows_per_chunk};
use crate::simd::{dispatch, prefetch, streamed};

/// A tensor's elements in f32; copied only if it has another dtype or is not contiguous.
pub(crate) struct AsF32(Tensor);

impl AsF32 {
    pub(crate) fn of(tensor: &Tensor) -> AsF32 {
        AsF32(converted(&tensor.contiguous(), Kind::Float))
    }
}

impl Deref for AsF32 {
    type Target = [f32];

    fn deref(&self) -> &[f32] {
        slice(&self.0)
    }
}

/// A new tensor of dtype `kind`, which `write` fills completely in f32.
pub(crate) fn written(shape: &[i64], kind: Kind, write: impl FnOnce(&mut [f32])) -> Tensor {
    let mut out = Tensor::empty(shape, (Kind::Float, Device::Cpu));
    write(slice_mut(&mut out));
    converted(&out, kind)
}

/// `to_kind` of a contiguous tensor. Between f32 and bf16 it uses the kernels' threads, which saves waking libtorch's.
fn converted(tensor: &Tensor, kind: Kind) -> Tensor {
    let is_between_f32_and_bf16 =
        matches!((tensor.kind(), kind), (Kind::Float, Kind::BFloat16) | (Kind::BFloat16, Kind::Float));
    if !is_between_f32_and_bf16 {
        return tensor.to_kind(kind);
    }

    let out = Tensor::empty(tensor.size(), (kind, Device::Cpu));
    let from = Reals::of(tensor);
    let to = Reals::of(&out);
    let len = out.numel();
    for_each(len.div_ceil(CHUNK), |chunk| {
        let at = chunk * CHUNK;
        let len = CHUNK.min(len - at);
        // SAFETY: chunks do not overlap.
        unsafe {
            match to {
                Reals::F32(to) => from.read(at, to.slice(at, len)),
                Reals::Bf16(_) => to.write(at, from.in_f32(at, len, &mut vec![])),
            }
        }
    });
    out
}

/// Updates a tensor through a contiguous one: itself, or a copy.
pub(crate) fn update(tensor: &mut Tensor, change: impl FnOnce(Reals)) {
    let contiguous = tensor.contiguous();
    change(Reals::of(&contiguous));
    if !tensor.is_contiguous() {
        tensor.copy_(&contiguous);
    }
}

/// A matrix that [`map_rows`] writes.
pub(crate) enum Output<'t> {
    /// Every element is written before it is read.
    Fresh(&'t mut Tensor),
    /// The elements are read and changed.
    InPlace(&'t mut Tensor),
}

/// Runs `work` on the index of each row and on that row of every matrix, in f32, on the compute threads.
pub(crate) fn map_rows<const I: usize, const O: usize>(
    inputs: [&Tensor; I],
    outputs: [Output; O],
    work: impl Fn(usize, [&[f32]; I], [&mut [f32]; O]) + Sync,
) {
    map_chunks(inputs, outputs, |first, rows, inputs, mut outputs| {
        for row in 0..rows {
            let span = |len: usize| row * (len / rows)..(row + 1) * (len / rows);
            let outputs = outputs.each_mut().map(|chunk| {
                let span = span(chunk.len());
                &mut chunk[span]
            });
            work(first + row, inputs.map(|x| &x[span(x.len())]), outputs);
        }
    });
}

/// [`map_rows`] on chunks of rows, sized by [`rows_per_chunk`] of the first output's width. `work` gets the index of the chunk's
/// first row and its number of rows.
///
/// A contiguous f32 matrix is accessed in place. A chunk of a bf16 matrix goes through an f32 buffer, which for an
/// output is rounded back after `work`.
pub(crate) fn map_chunks<const I: usize, const O: usize>(
    inputs: [&Tensor; I],
    outputs: [Output; O],
    work: impl Fn(usize, usize, [&[f32]; I], [&mut [f32]; O]) + Sync,
) {
    // For each output: a contiguous tensor to work on, the caller's tensor, and whether its old values are read.
    let outputs = outputs.map(|output| match output {
        Output::Fresh(tensor) => (tensor.contiguous(), tensor, false),
        Output::InPlace(tensor) => (tensor.contiguous(), tensor, true),
    });
    let inputs = inputs.map(Tensor::contiguous);

    let width = |matrix: &Tensor| matrix.size()[1] as usize;
    let sources = inputs.each_ref().map(|x| (Reals::of(x), width(x)));
    let targets = outputs.each_ref();
    let targets = targets.map(|(y, _, is_read)| (Reals::of(y), width(y), *is_read));

    let rows = outputs[0].0.size()[0] as usize;
    let chunk_rows = rows_per_chunk(targets[0].1);
    for_each(rows.div_ceil(chunk_rows), |chunk| {
        let first = chunk * chunk_rows;
        let count = chunk_rows.min(rows - first);
        let mut widened = [const { vec![] }; I];
        let mut unrounded = [const { vec![] }; O];
        let mut widened = widened.iter_mut();
        let mut buffers = unrounded.iter_mut();

        // SAFETY: each row is in one chunk, and nothing writes the inputs.
        unsafe {
            let inputs = sources.map(|(x, width)| {
                let buffer = widened.next().expect("an input has no buffer");
                x.in_f32(first * width, count * width, buffer)
            });
            let outputs = targets.map(|(y, width, is_read)| {
                let buffer = buffers.next().expect("an output has no buffer");
                if let Reals::F32(y) = y {
                    return y.slice(first * width, count * width);
                }
                buffer.resize(count * width, 0.0);
                if is_read {
                    y.read(first * width, buffer);
                }
                &mut buffer[..]
            });
            work(first, count, inputs, outputs);

            // An f32 output was written in place, and its buffer is empty.
            for ((y, width, _), buffer) in targets.iter().zip(&unrounded) {
                y.write(first * width, buffer);
            }
        }
    });

    for (contiguous, tensor, _) in outputs {
        if !tensor.is_contiguous() {
            tensor.copy_(&contiguous);
        }
    }
}

/// Contiguous elements in f32 or bf16, of which several threads read and write disjoint ranges in f32.
#[derive(Clone, Copy)]
pub(crate) enum Reals<'a> {
    F32(SharedSlice<'a, f32>),
    Bf16(SharedSlice<'a, bf16>),
}

impl<'a> Reals<'a> {
    pub(crate) fn of(tensor: &'a Tensor) -> Self {
        let len = tensor.numel();
        // SAFETY: the tensor owns `numel` aligned elements at `start`, which live as long as it does.
        unsafe {
            match tensor.kind() {
                Kind::BFloat16 => Reals::Bf16(SharedSlice::from_raw(start(tensor, Kind::BFloat16), len)),
                _ => Reals::F32(SharedSlice::from_raw(start(tensor, Kind::Float), len)),
            }
        }
    }

    pub(crate) fn len(&self) -> usize {
        match self {
            Reals::F32(x) => x.len(),
            Reals::Bf16(x) => x.len(),
        }
    }

    /// Prefetches the cache line of an element.
    #[inline(always)]
    pub(crate) fn prefetch(&self, at: usize) {
        match self {
            Reals::F32(x) => prefetch(x.pointer(at), 1),
            Reals::Bf16(x) => prefetch(x.pointer(at), 1),
        }
    }

    /// Copies the elements from `at` on into `to`.
    ///
    /// # Safety
    /// No other thread writes the range meanwhile.
    #[inline(always)]
    pub(crate) unsafe fn read(&self, at: usize, to: &mut [f32]) {
        // SAFETY: the caller's promise.
        unsafe {
            match self {
                Reals::F32(x) => to.copy_from_slice(x.read(at, to.len())),
                Reals::Bf16(x) => widen(x.read(at, to.len()), to),
            }
        }
    }

    /// Overwrites the elements from `at` on, rounding to the nearest.
    ///
    /// # Safety
    /// No other thread accesses the range meanwhile.
    #[inline(always)]
    pub(crate) unsafe fn write(&self, at: usize, from: &[f32]) {
        // SAFETY: the caller's promise.
        unsafe {
            match self {
                Reals::F32(x) => x.slice(at, from.len()).copy_from_slice(from),
                Reals::Bf16(x) => round(from, x.slice(at, from.len())),
            }
        }
    }

    /// The elements `at..at + len`: in place, or widened into `buffer`.
    ///
    /// # Safety
    /// Nothing writes the range while the slice lives.
    unsafe fn in_f32<'b>(&self, at: usize, len: usize, buffer: &'b mut Vec<f32>) -> &'b [f32]
    where
        'a: 'b,
    {
        // SAFETY: the caller's promise.
        unsafe {
            if let Reals::F32(x) = self {
                return x.read(at, len);
            }
            buffer.resize(len, 0.0);
            self.read(at, buffer);
        }
        buffer
    }
}

impl<'a> From<&'a mut [f32]> for Reals<'a> {
    fn from(floats: &'a mut [f32]) -> Self {
        Reals::F32(SharedSlice::new(floats))
    }
}

dispatch! { pub(crate) fn widen(from: &[bf16], to: &mut [f32]) = widen_body }

#[inline(always)]
fn widen_body<const FMA: bool>(from: &[bf16], to: &mut [f32]) {
    for run in streamed([from.as_ptr()], from.len()) {
        for (to, x) in to[run.clone()].iter_mut().zip(&from[run]) {
            *to = x.value();
        }
    }
}

dispatch! { fn round(from: &[f32], to: &mut [bf16]) = round_body }

#[inline(always)]
fn round_body<const FMA: bool>(from: &[f32], to: &mut [bf16]) {
    for (to, x) in to.iter_mut().zip(from) {
        *to = round_to_bf16(*x);
    }
}

pub(crate) fn slice<T: Element>(tensor: &Tensor) -> &[T] {
    // SAFETY: the tensor owns `numel` aligned elements at `start`, which live as long as it does.
    unsafe { std::slice::from_raw_parts(start(tensor, T::KIND), tensor.numel()) }
}

pub(crate) fn slice_mut<T: Element>(tensor: &mut Tensor) -> &mut [T] {
    // SAFETY: as above, and no other view of them is used meanwhile.
    unsafe { std::slice::from_raw_parts_mut(start(tensor, T::KIND), tensor.numel()) }
}

/// The first element of a tensor of dtype `kind`. `T::KIND` cannot replace `kind`, since tch gives `bf16` that of f16.
fn start<T>(tensor: &Tensor, kind: Kind) -> *mut T {
    assert_eq!((tensor.kind(), tensor.device(), tensor.is_contiguous()), (kind, Device::Cpu, true));
    match tensor.numel() {
        0 => std::ptr::dangling_mut(),
        _ => tensor.data_ptr().cast(),
    }
}
