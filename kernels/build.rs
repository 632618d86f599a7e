//! Compiles the bridges to FlashAttention and the caching allocator against the libtorch that `tch` links.

#[path = "../setup/libtorch.rs"]
mod libtorch;

fn main() {
    println!("cargo:rerun-if-changed=../setup/libtorch.rs");
    println!("cargo:rerun-if-changed=src/cuda/allocator.h");
    for (name, source) in [("flash", "src/flash/bridge.cpp"), ("allocator", "src/cuda/allocator.cpp")] {
        println!("cargo:rerun-if-changed={source}");
        libtorch::compiler().file(source).compile(&format!("rlhf_kernels_{name}"));
    }
    libtorch::link_c10();
}
