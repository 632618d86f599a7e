//! From CUDA C++ to what a GPU loads, which needs NVRTC but no GPU.

use std::path::{Path, PathBuf};
use std::{env, fs};

use super::Source;
use super::nvrtc::{Nvrtc, Output};
use crate::philox;

/// Names the folder in which compiled kernels are kept from run to run.
const FOLDER: &str = "RLHF_KERNELS";

/// What kernels include, by the name they do it by.
const HEADERS: [(&str, &str); 2] = [
    ("../cuda/device.h", include_str!("device.h")),
    ("../philox/philox.h", include_str!("../philox/philox.h")),
];

/// Compiles a source for GPUs of compute capability `major`.`minor` and newer ones.
pub fn ptx(source: &Source, (major, minor): (i32, i32)) -> Result<String, String> {
    let options = options(&format!("compute_{major}{minor}"));
    let bytes = Nvrtc::open()?.compile(source.path, &included(source), &options, Output::Ptx)?;
    Ok(String::from_utf8_lossy(&bytes)
        .trim_end_matches('\0')
        .into())
}

/// Machine code for GPUs of just this compute capability, compiled once if there is a `folder` to keep it in. Unlike PTX it
/// loads under a driver of an older minor version than the compiler's.
pub fn cubin(
    source: &Source,
    (major, minor): (i32, i32),
    folder: Option<&Path>,
) -> Result<Vec<u8>, String> {
    let nvrtc = Nvrtc::open()?;
    let (text, options) = (included(source), options(&format!("sm_{major}{minor}")));
    let key = philox::hash(&format!("{:?} {options:?} {text}", nvrtc.version()));
    let path = folder.map(|folder| folder.join(format!("sm_{major}{minor}-{key:016x}")));
    if let Some(kept) = path.as_deref().and_then(read) {
        return Ok(kept);
    }
    let code = nvrtc.compile(source.path, &text, &options, Output::Cubin)?;
    if let (Some(folder), Some(path)) = (folder, path) {
        // Without a cache the next run compiles again.
        let _ = fs::create_dir_all(folder)
            .and_then(|()| fs::write(path, [&code[..], &checksum(&code)].concat()));
    }
    Ok(code)
}

/// What the driver loads. For a GPU that is newer than the compiler, that is PTX with its final zero.
pub(super) fn image(source: &Source, capability: (i32, i32)) -> Result<Vec<u8>, String> {
    let folder = env::var_os(FOLDER)
        .filter(|v| !v.is_empty())
        .map(PathBuf::from);
    cubin(source, capability, folder.as_deref())
        .or_else(|_| Ok((ptx(source, capability.min((8, 0)))? + "\0").into_bytes()))
}

/// None for a file that another rank is still writing, or that a full disk cut.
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
        // Sums are fused where the text says so: the same numbers as on the CPU, whoever compiles.
        "--fmad=false".into(),
        "--std=c++17".into(),
        // What is written in a lambda runs where the kernel does.
        "--device-as-default-execution-space".into(),
    ]
}

/// The text with its headers in place: where a program runs there are no files of its source.
fn included(source: &Source) -> String {
    let mut whole = String::new();
    for (number, line) in source.text.lines().enumerate() {
        let header = HEADERS
            .iter()
            .find(|(name, _)| line.strip_prefix("#include \"") == Some(&format!("{name}\"")));
        match header {
            Some((name, header)) => {
                let header = header.replace("#pragma once", "");
                let (path, next) = (source.path, number + 2);
                whole += &format!("#line 1 \"{name}\"\n{header}\n#line {next} \"{path}\"\n");
            }
            None => whole += &format!("{line}\n"),
        }
    }
    whole
}
