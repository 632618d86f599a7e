//! JIT compilation of CUDA C++ to PTX and cubins, with a disk cache. It needs NVRTC but no GPU.

use std::path::{Path, PathBuf};
use std::{env, fs};

use super::Source;
use super::nvrtc::{Artifact, Nvrtc};
use crate::{KernelError, philox};

/// Environment variable with the folder that caches compiled kernels across runs.
const CACHE_VARIABLE: &str = "RLHF_KERNELS";

/// Headers that kernels include, by their `#include` path.
const HEADERS: [(&str, &str); 3] = [
    ("../cuda/device.h", include_str!("device.h")),
    ("../cuda/tensor_core.h", include_str!("tensor_core.h")),
    ("../philox/philox.h", include_str!("../philox/philox.h")),
];

/// Compiles a source for GPUs of compute capability `major`.`minor` and newer ones.
pub fn ptx(source: &Source, (major, minor): (i32, i32)) -> Result<String, KernelError> {
    let options = options(&format!("compute_{major}{minor}"));
    let bytes = Nvrtc::open()?.compile(source.path, &inline_headers(source), &options, Artifact::Ptx)?;
    Ok(String::from_utf8_lossy(&bytes).trim_end_matches('\0').into())
}

/// A cubin for exactly this compute capability, cached in `folder` if there is one. Unlike PTX, it loads under a driver of an
/// older minor version than the compiler's.
pub fn cubin(source: &Source, (major, minor): (i32, i32), folder: Option<&Path>) -> Result<Vec<u8>, KernelError> {
    let nvrtc = Nvrtc::open()?;
    let text = inline_headers(source);
    let options = options(&format!("sm_{major}{minor}"));

    let key = philox::hash(&format!("{:?} {options:?} {text}", nvrtc.version()));
    let path = folder.map(|folder| folder.join(format!("sm_{major}{minor}-{key:016x}")));
    if let Some(cached) = path.as_deref().and_then(read) {
        return Ok(cached);
    }

    let code = nvrtc.compile(source.path, &text, &options, Artifact::Cubin)?;
    if let (Some(folder), Some(path)) = (folder, path) {
        // Without a cache the next run compiles again.
        let _ = fs::create_dir_all(folder).and_then(|()| fs::write(path, [&code[..], &checksum(&code)].concat()));
    }
    Ok(code)
}

/// The module image for the driver: a cubin, or NUL-terminated PTX for a GPU that is newer than the compiler.
pub(super) fn image(source: &Source, capability: (i32, i32)) -> Result<Vec<u8>, KernelError> {
    let folder = env::var_os(CACHE_VARIABLE).filter(|v| !v.is_empty()).map(PathBuf::from);
    cubin(source, capability, folder.as_deref())
        .or_else(|_| Ok((ptx(source, capability.min((8, 0)))? + "\0").into_bytes()))
}

/// Reads a cached cubin; `None` if another rank is still writing it, or a full disk truncated it.
fn read(path: &Path) -> Option<Vec<u8>> {
    let bytes = fs::read(path).ok()?;
    let (code, sum) = bytes.split_last_chunk()?;
    (!code.is_empty() && checksum(code) == *sum).then(|| code.to_vec())
}

fn checksum(code: &[u8]) -> [u8; 4] {
    crc32fast::hash(code).to_le_bytes()
}

fn options(architecture: &str) -> [String; 4] {
    [
        format!("--gpu-architecture={architecture}"),
        // FMA only where the source calls it, so results equal the CPU's with any compiler.
        "--fmad=false".into(),
        "--std=c++17".into(),
        // Lambdas are device code.
        "--device-as-default-execution-space".into(),
    ]
}

/// The source with its headers inlined, since no source files exist at run time.
fn inline_headers(source: &Source) -> String {
    let mut text = String::new();
    for (number, line) in source.text.lines().enumerate() {
        let header = HEADERS.iter().find(|(name, _)| line.strip_prefix("#include \"") == Some(&format!("{name}\"")));
        match header {
            Some((name, header)) => {
                let header = header.replace("#pragma once", "");
                let path = source.path;
                let next = number + 2;
                text += &format!("#line 1 \"{name}\"\n{header}\n#line {next} \"{path}\"\n");
            }
            None => text += &format!("{line}\n"),
        }
    }
    text
}
