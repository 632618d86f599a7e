//! Queries of the CUDA driver that need no context: its version, the GPUs' models and UUIDs, and the reason why there is no GPU.

use cudarc::driver::{DriverError, result, sys};

use crate::KernelError;

/// The newest CUDA version that the driver supports, major and minor; `None` without a driver.
pub fn version() -> Option<(i32, i32)> {
    let mut version = 0;
    // SAFETY: NVIDIA's library runs nothing on loading that depends on this process, and the call writes one number.
    let is_reported = unsafe { sys::is_culib_present() && sys::cuDriverGetVersion(&mut version).result().is_ok() };
    is_reported.then_some((version / 1000, version % 1000 / 10))
}

/// A model of GPU.
#[derive(Clone, Debug)]
pub struct Card {
    /// Product name, such as `NVIDIA H100 80GB HBM3`.
    pub name: String,
    /// Compute capability, major and minor.
    pub capability: (i32, i32),
    /// Number of streaming multiprocessors (SMs).
    pub sm_count: i32,
}

/// The model of a visible GPU. Allocates no GPU memory.
pub fn card(ordinal: usize) -> Result<Card, KernelError> {
    use sys::CUdevice_attribute::{
        CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR as MAJOR, CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MINOR as MINOR,
        CU_DEVICE_ATTRIBUTE_MULTIPROCESSOR_COUNT as SM_COUNT,
    };
    version().ok_or_else(|| KernelError::unsupported(why_no_gpu()))?;

    let query = || -> Result<Card, DriverError> {
        result::init()?;
        let device = result::device::get(ordinal as i32)?;
        // SAFETY: the driver has returned this device.
        let attribute = |which| unsafe { result::device::get_attribute(device, which) };
        Ok(Card {
            name: result::device::get_name(device)?,
            capability: (attribute(MAJOR)?, attribute(MINOR)?),
            sm_count: attribute(SM_COUNT)?,
        })
    };
    query().map_err(|error| KernelError::backend(error).context(format!("GPU {ordinal} does not report its model")))
}

/// Explains why libtorch finds no GPU, and what to install.
pub fn why_no_gpu() -> String {
    let mappings = std::fs::read_to_string("/proc/self/maps").unwrap_or_default();
    let is_built_for_cuda_13 = mappings.lines().any(|line| line.contains("libcudart") && line.contains(".so.13"));

    match version() {
        None => "NVIDIA's driver is not installed: there is no libcuda.so".into(),
        Some((major @ ..12, minor)) => {
            format!("the driver supports CUDA {major}.{minor}, and torch needs 12: driver 525 or newer")
        }
        Some((12, minor)) if is_built_for_cuda_13 => format!(
            "the driver supports CUDA 12.{minor}, and this torch is built for CUDA 13, which needs driver 580 or newer. \
             Without LIBTORCH, rlhf gets a build for this driver"
        ),
        Some(_) => "the driver lists none; check `nvidia-smi` and CUDA_VISIBLE_DEVICES".into(),
    }
}

/// UUIDs of the visible GPUs, formatted as by [`Gpu::uuid`](super::Gpu::uuid). Allocates no GPU memory.
pub fn uuids() -> Result<Vec<String>, KernelError> {
    version().ok_or_else(|| KernelError::unsupported(why_no_gpu()))?;

    let uuid = |ordinal| {
        let uuid = result::device::get_uuid(result::device::get(ordinal)?)?;
        Ok(super::gpu::format_uuid(uuid.bytes.map(|byte| byte as u8)))
    };
    let count = result::init().and_then(|()| result::device::get_count());
    let uuids: Result<_, DriverError> = count.and_then(|count| (0..count).map(uuid).collect());
    uuids.map_err(|error| KernelError::backend(error).context("the GPUs cannot be listed"))
}
