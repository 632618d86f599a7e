//! Pinned host buffers for tensors that are offloaded from their GPU between calls.

use rlhf_kernels::cuda::{Pinned, gpu};
use tch::{Device, Tensor};

/// Pinned host memory for one tensor. It is reused, since pinning is slow.
#[derive(Debug, Default)]
pub struct OffloadBuffer(Option<Pinned>);

impl OffloadBuffer {
    /// Moves a tensor to a device. One that has not `changed` since it was last on the host is not copied there again.
    pub fn place(&mut self, tensor: &mut Tensor, device: Device, changed: bool) {
        let from = tensor.device();
        let (Device::Cuda(ordinal), Device::Cpu) = (from, device) else {
            if from != device {
                *tensor = tensor.to_device(device);
            }
            return;
        };
        let is_new = self.0.is_none();
        if is_new {
            let pinned =
                gpu(ordinal).and_then(|gpu| Pinned::new(tensor.numel(), tensor.kind(), &gpu));
            self.0 = pinned.ok();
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
