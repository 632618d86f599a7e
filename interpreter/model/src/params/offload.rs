//! Pinned host buffers for tensors that are offloaded from their GPU.

use rlhf_kernels::KernelError;
use rlhf_kernels::cuda::{Pinned, gpu};
use tch::{Device, Kind, Tensor};

/// Pinned host memory for one tensor. It is reused, since pinning is slow.
#[derive(Debug, Default)]
pub struct OffloadBuffer(Option<Pinned>);

impl OffloadBuffer {
    /// An uninitialised vector in this buffer, which is pinned for the GPU of this ordinal.
    pub fn allocate(&mut self, len: usize, kind: Kind, ordinal: usize) -> Result<Tensor, KernelError> {
        let pinned = self.0.insert(Pinned::new(len, kind, &gpu(ordinal)?)?);
        Ok(pinned.tensor().shallow_clone())
    }

    /// Moves a tensor to a device. One that has not `changed` since it was last on the host is not copied there again.
    pub fn place(&mut self, tensor: &mut Tensor, device: Device, changed: bool) {
        let from = tensor.device();
        // Only a move from a GPU to the host uses the pinned buffer.
        let (Device::Cuda(ordinal), Device::Cpu) = (from, device) else {
            if from != device {
                *tensor = tensor.to_device(device);
            }
            return;
        };

        let is_new = self.0.is_none();
        if is_new {
            // After a failure the tensor goes to pageable memory.
            let _ = self.allocate(tensor.numel(), tensor.kind(), ordinal);
        }
        let Some(host) = &self.0 else {
            *tensor = tensor.to_device(device);
            return;
        };

        let mut host = host.tensor().view(&tensor.size()[..]);
        if changed || is_new {
            host.copy_(tensor);
        }
        *tensor = host;
    }
}
