//! Compiles the CUDA sources for the CPU.

use std::path::Path;

/// Reruns this script when C++ or CUDA changes, and not for Rust.
fn watch_native_sources(folder: &Path) {
    for path in folder.read_dir().into_iter().flatten().flatten() {
        let path = path.path();
        if path.is_dir() {
            watch_native_sources(&path);
        } else if path.extension().is_some_and(|e| e != "rs" && e != "md") {
            println!("cargo:rerun-if-changed={}", path.display());
        }
    }
}

fn main() {
    watch_native_sources(Path::new("../src"));
    cc::Build::new()
        .cpp(true)
        .std("c++17")
        .opt_level(2)
        // FMA only where the source calls it, as on a GPU.
        .flag("-ffp-contract=off")
        // Kernels type-pun memory.
        .flag("-fno-strict-aliasing")
        // The fortified longjmp rejects jumps between fiber stacks.
        .flag("-U_FORTIFY_SOURCE")
        .file("../src/cuda/host.cpp")
        .compile("rlhf_kernels_host");
}
