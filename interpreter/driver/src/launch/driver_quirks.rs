//! Quirks of this machine's CUDA driver that ranks must work around.

use std::path::{Path, PathBuf};

use rlhf_workers::process::environment::LIBRARY_PATH;
use serde::Deserialize;
use tempfile::TempDir;

use super::library_path;
use crate::script;

const SCRIPT: &str = include_str!("probe_driver.py");

/// The findings of `probe_driver.py`. The default is a driver without quirks.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct DriverQuirks {
    /// The file of `libcuda.so.1`, if `libcuda.so` is another library, such as the toolkit's stub.
    shadowed: Option<PathBuf>,
    /// Whether CUDA's virtual memory management is missing, as on some virtual GPUs.
    lacks_virtual_memory: bool,
}

impl DriverQuirks {
    /// Asks the driver that a rank with these libraries loads. If that fails, the rank reports why.
    pub fn probe(libraries: &[PathBuf]) -> DriverQuirks {
        let output = script::run(SCRIPT, |command| command.env(LIBRARY_PATH, library_path(libraries)));
        script::answer(output).ok().and_then(|json| serde_json::from_str(&json).ok()).unwrap_or_default()
    }

    /// Whether libtorch's expandable segments work. Several drivers for WSL claim what they need, and fail later.
    pub fn allows_expandable_segments(&self) -> bool {
        // A container under WSL has the device, but not the variables.
        let is_wsl = Path::new("/dev/dxg").exists()
            || ["WSL_DISTRO_NAME", "WSL_INTEROP"].iter().any(|name| std::env::var_os(name).is_some());
        !is_wsl && !self.lacks_virtual_memory
    }

    /// Creates a folder in which `libcuda.so` is the driver, if it is shadowed. cudarc tries that name first, while libtorch and
    /// NCCL load `libcuda.so.1`.
    pub fn link_driver(&self) -> std::io::Result<Option<TempDir>> {
        let Some(driver) = &self.shadowed else { return Ok(None) };
        let folder = TempDir::with_prefix("rlhf-driver-")?;
        std::os::unix::fs::symlink(driver, folder.path().join("libcuda.so"))?;
        Ok(Some(folder))
    }
}
