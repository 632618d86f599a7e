//! Memory of the host that GPUs read and write themselves.

use cudarc::driver::sys;
use tch::{Device, Kind, Tensor};

use super::Gpu;

/// The largest page of hosts with GPUs, in bytes.
const PAGE: usize = 64 << 10;

/// A tensor on the host whose memory stays where it is, so that GPUs copy from and to it at the speed of the link, several
/// times that of other memory. It has about its size: libtorch's own pinned tensors take the next power of two.
#[derive(Debug)]
pub struct Pinned {
    tensor: Tensor,
    is_pinned: bool,
}

impl Pinned {
    /// Any numbers, flat. Where the system lets no more memory be pinned it is a tensor like others.
    pub fn new(len: usize, kind: Kind, gpu: &Gpu) -> Result<Pinned, String> {
        // Whole pages are pinned, so the tensor shares none with another.
        let width = kind.elt_size_in_bytes();
        let bytes = (len * width).next_multiple_of(PAGE);
        let room = Tensor::f_empty([((bytes + PAGE) / width) as i64], (kind, Device::Cpu));
        let room = room.map_err(|e| e.to_string())?;
        let start = room.data_ptr().addr();
        let tensor = room.narrow(
            0,
            ((start.next_multiple_of(PAGE) - start) / width) as i64,
            len as i64,
        );
        gpu.bind()
            .map_err(|e| format!("{gpu:?} cannot be used: {e}"))?;
        // SAFETY: the memory belongs to the tensor, which is kept until it is pinned no more.
        let pinned = unsafe { sys::cuMemHostRegister_v2(tensor.data_ptr(), bytes, 0) };
        Ok(Pinned {
            tensor,
            is_pinned: pinned == sys::CUresult::CUDA_SUCCESS,
        })
    }

    /// The tensor.
    pub fn tensor(&self) -> &Tensor {
        &self.tensor
    }
}

impl Drop for Pinned {
    fn drop(&mut self) {
        if self.is_pinned {
            // SAFETY: it was pinned at this address. A failure leaves it pinned, as the end of the process finds it.
            let _ = unsafe { sys::cuMemHostUnregister(self.tensor.data_ptr()) };
        }
    }
}
