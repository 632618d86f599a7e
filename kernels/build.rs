//! Compiles the C++ bridges against the libtorch that `tch` links.

#[path = "../setup/libtorch.rs"]
mod libtorch;

fn main() {
    println!("cargo:rerun-if-changed=../setup/libtorch.rs");
    println!("cargo:rerun-if-changed=src/cuda/allocator.h");
    let bridges =
        [("flash", "src/flash/bridge.cpp"), ("allocator", "src/cuda/allocator.cpp"), ("version", "src/libtorch.cpp")];
    for (name, source) in bridges {
        println!("cargo:rerun-if-changed={source}");
        libtorch::compiler().file(source).compile(&format!("rlhf_kernels_{name}"));
    }
    libtorch::link_c10();
}
