//! Builds the bridge to libtorch's process groups.

#[path = "../../setup/libtorch.rs"]
mod libtorch;

fn main() {
    println!("cargo:rerun-if-changed=bridge");
    println!("cargo:rerun-if-changed=../../setup/libtorch.rs");
    libtorch::compiler()
        .define("USE_C10D_GLOO", None)
        .include("bridge")
        .file("bridge/all.cpp")
        .compile("rlhf_comm_bridge");
    libtorch::link_c10();
}
