//! Dispatch of training ops to their reference, CPU or CUDA implementation.

use std::ffi::c_void;

use tch::{Device, Kind, Tensor};

use crate::cuda::{Kernel, Machine, gpu};
use crate::{FastPath, KernelError};

/// An implementation of the training ops, which are its methods, each in its own folder. All compute in at least f32.
pub enum Variant {
    /// The formula in unfused libtorch ops; used for f64, and where a [`FastPath`] is disabled.
    Reference,
    /// A fused CPU kernel: one pass over memory, in chunks that free threads take.
    Cpu,
    /// A CUDA kernel.
    Gpu(Box<dyn Machine>),
}

impl Variant {
    /// The fastest variant for this tensor's dtype and device.
    pub fn of(tensor: &Tensor) -> Result<Variant, KernelError> {
        Ok(match (tensor.kind(), tensor.device()) {
            (Kind::Double, _) => Variant::Reference,
            (_, Device::Cuda(ordinal)) => Variant::Gpu(Box::new(gpu(ordinal)?)),
            _ => Variant::Cpu,
        })
    }

    /// This variant, or the reference if `path` is disabled.
    pub(crate) fn or_fallback(&self, path: FastPath) -> &Variant {
        if path.is_enabled() { self } else { &Variant::Reference }
    }
}

/// A tensor in at least f32, for the reference formulas.
pub(crate) fn widened(tensor: &Tensor) -> Tensor {
    match tensor.kind() {
        Kind::Double => tensor.shallow_clone(),
        _ => tensor.to_kind(Kind::Float),
    }
}

impl<M: Machine + ?Sized> Machine for Box<M> {
    unsafe fn run(
        &self,
        kernel: &Kernel,
        blocks: [u32; 3],
        arguments: *const c_void,
        size: usize,
    ) -> Result<(), KernelError> {
        // SAFETY: the caller's promise.
        unsafe { (**self).run(kernel, blocks, arguments, size) }
    }
}

#[cfg(test)]
pub(crate) mod trials {
    use super::*;
    use crate::cuda::test_device::{device, download, machine};

    /// A variant with a dtype that it supports.
    pub(crate) struct Trial {
        pub variant: Variant,
        pub kind: Kind,
        /// The device of the variant's tensors.
        pub device: Device,
        /// The dtype's tolerance.
        pub tolerance: f64,
    }

    impl Trial {
        /// A copy of a tensor in this dtype and on this device.
        pub(crate) fn input(&self, tensor: &Tensor) -> Tensor {
            tensor.detach().to_kind(self.kind).copy().to_device(self.device)
        }
    }

    /// Every variant with each dtype that it supports. The first is the reference.
    pub(crate) fn all() -> [Trial; 5] {
        [
            (Variant::Reference, Kind::Double, Device::Cpu, 1e-12),
            (Variant::Cpu, Kind::Float, Device::Cpu, 1e-5),
            (Variant::Cpu, Kind::BFloat16, Device::Cpu, 1e-2),
            (Variant::Gpu(machine()), Kind::Float, device(), 1e-5),
            (Variant::Gpu(machine()), Kind::BFloat16, device(), 1e-2),
        ]
        .map(|(variant, kind, device, tolerance)| Trial { variant, kind, device, tolerance })
    }

    /// Pseudo-random f64 values within ±2 that every dtype represents exactly.
    pub(crate) fn numbers(seed: u32, shape: &[i64]) -> Tensor {
        let indices = Tensor::arange(shape.iter().product::<i64>(), tch::kind::DOUBLE_CPU);
        let scattered = ((indices * 12.9898 + f64::from(seed) + 0.5).sin() * 43758.5453).frac() * 2.0;
        scattered.to_kind(Kind::BFloat16).to_kind(Kind::Double).view(shape)
    }

    /// Asserts that two tensors on any devices agree within `tolerance`, relative to the largest expected magnitude.
    #[track_caller]
    pub(crate) fn assert_near(ours: &Tensor, expected: &Tensor, tolerance: f64) {
        assert_eq!(ours.size(), expected.size());
        if ours.numel() > 0 {
            let largest = |t: &Tensor| t.abs().max().double_value(&[]);
            let max_error = largest(&(download(ours).to_kind(Kind::Double) - download(expected)));
            assert!(max_error <= tolerance * largest(expected), "{max_error} in {:?} {:?}", ours.kind(), ours.size());
        }
    }
}
