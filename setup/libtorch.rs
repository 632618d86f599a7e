//! How build scripts compile C++ against the libtorch that `tch` links. They include this file.

use std::env;
use std::path::PathBuf;

/// A compiler that finds libtorch's headers.
pub fn compiler() -> cc::Build {
    for name in ["LIBTORCH", "LIBTORCH_INCLUDE", "LIBTORCH_CXX11_ABI"] {
        println!("cargo:rerun-if-env-changed={name}");
    }
    let libraries = env::var_os("DEP_TCH_LIBTORCH_LIB").map(PathBuf::from);
    let libraries = libraries.expect("torch-sys says where it found libtorch");
    let home = match env::var_os("LIBTORCH_INCLUDE") {
        Some(home) => PathBuf::from(home),
        None => libraries.join(".."),
    };
    let abi = env::var("LIBTORCH_CXX11_ABI").unwrap_or_else(|_| "1".into());
    let mut build = cc::Build::new();
    build
        .cpp(true)
        .std("c++20")
        // Bridges only pass calls on.
        .opt_level(0)
        // libtorch's headers warn of themselves.
        .warnings(false)
        // The linker keeps `link_c10`'s library only if something before it refers to it, and a test may call no bridge.
        .link_lib_modifier("+whole-archive")
        .define("_GLIBCXX_USE_CXX11_ABI", abi.as_str())
        .include(home.join("include"))
        .include(home.join("include/torch/csrc/api/include"));
    build
}

/// Links libc10 after the bridges that were compiled, and before the libraries that `torch-sys` names.
///
/// libtorch_cpu leaves `std::ios_base_library_init` undefined, and GNU ld takes it from the first library that has it.
/// Otherwise that is libtorch.so, which needs all of CUDA's libraries.
pub fn link_c10() {
    println!("cargo:rustc-link-lib=c10");
}
