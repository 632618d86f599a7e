//! The CUDA sources compiled for the CPU, which `rlhf_kernels::cuda::host` calls in tests.
//!
//! The build script is a package of its own so that only tests wait for it.
