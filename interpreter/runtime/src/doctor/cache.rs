//! The verdicts of earlier checks, kept beside the compiled kernels by card, driver, torch, build and the models' shapes.
//! Passed trials of the collectives are recorded there too.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rlhf_base::disk;
use rlhf_formats::doctor::{DoctorJob, Finding, Verdict};
use rlhf_graph::Dtype;
use rlhf_kernels::{cuda, philox};

use super::system;
use crate::fault::Result;

/// One entry of the cache, locked so that the ranks of a machine check it once. Without a writable cache nothing is kept.
pub(super) struct VerdictCache {
    path: Option<PathBuf>,
    _lock: Option<File>,
    /// When this process began to wait for the lock.
    waiting_since: SystemTime,
}

impl VerdictCache {
    /// Waits until no other process is running the same checks.
    pub fn lock(job: &DoctorJob) -> Result<VerdictCache> {
        let name = format!("verdicts-{:016x}.json", key(job)?);
        let folder = disk::path_from_env("RLHF_KERNELS");
        let folder = folder.filter(|folder| fs::create_dir_all(folder).is_ok());
        let path = folder.map(|folder| folder.join(name));

        let lock = path.as_ref().and_then(|path| File::create(path.with_extension("lock")).ok());
        let waiting_since = SystemTime::now();
        // On a file system without locks every rank checks for itself.
        let lock = lock.filter(|file| file.lock().is_ok());
        Ok(VerdictCache { path, _lock: lock, waiting_since })
    }

    /// The cached findings. A busy machine can make a check hang or run out of memory, so such findings serve only the
    /// ranks that were already waiting for them.
    pub fn read(&self) -> Option<Vec<Finding>> {
        let path = self.path.as_ref()?;
        let findings: Vec<Finding> = serde_json::from_slice(&fs::read(path).ok()?).ok()?;

        let is_transient = |finding: &Finding| matches!(finding.verdict, Verdict::Unchecked | Verdict::Hung);
        let is_new = fs::metadata(path).ok()?.modified().ok()? >= self.waiting_since;
        (is_new || !findings.iter().any(is_transient)).then_some(findings)
    }

    pub fn write(&self, findings: &[Finding]) {
        if let Some((path, bytes)) = self.path.as_ref().zip(serde_json::to_vec(findings).ok()) {
            // Without the file the next run checks again.
            let _ = disk::put(path, &bytes);
        }
    }
}

/// Prefixes of the variables that change how collectives run.
const COLLECTIVE_VARIABLES: [&str; 4] = ["NCCL_", "FI_", "TORCH_SYMM", "PYTORCH_"];

/// The record that this machine's GPUs have passed a trial of the collectives: an empty file. Failures are not kept.
pub(super) struct TrialCache(Option<PathBuf>);

impl TrialCache {
    /// The record of the trial that `setting` describes, with this process's software and variables.
    pub fn new(setting: &str) -> Result<TrialCache> {
        let mut variables = BTreeSet::from_iter(std::env::vars_os());
        variables
            .retain(|(name, _)| COLLECTIVE_VARIABLES.iter().any(|prefix| name.to_string_lossy().starts_with(prefix)));
        let name = format!("{:016x}", philox::hash(&format!("{setting} {} {variables:?}", software()?)));
        Ok(TrialCache(Self::folder()?.map(|folder| folder.join(name))))
    }

    pub fn has_passed(&self) -> bool {
        self.0.as_ref().is_some_and(|path| path.exists())
    }

    pub fn record_pass(&self) {
        if let Some((path, folder)) = self.0.as_ref().and_then(|path| Some((path, path.parent()?))) {
            // Without the file the next run tries again.
            let _ = fs::create_dir_all(folder).and_then(|()| File::create(path));
        }
    }

    /// Makes later runs on these GPUs repeat their trials.
    pub fn clear() -> Result<()> {
        // Before the first trial there is no folder.
        let _ = Self::folder()?.map(fs::remove_dir_all);
        Ok(())
    }

    fn folder() -> Result<Option<PathBuf>> {
        let gpus = philox::hash(&cuda::uuids()?.concat());
        Ok(disk::path_from_env("RLHF_KERNELS").map(|folder| folder.join(format!("collectives-{gpus:016x}"))))
    }
}

/// A model's identity for the checks: the text of its `config.json`, and its dtype.
pub(super) fn shape((directory, dtype): &(String, Dtype)) -> String {
    let config = fs::read_to_string(Path::new(directory).join("config.json"));
    config.unwrap_or_default() + dtype.name()
}

fn key(job: &DoctorJob) -> Result<u64> {
    let card = cuda::card(job.gpu)?;
    let shapes: BTreeSet<String> = job.models.iter().map(shape).collect();
    Ok(philox::hash(&format!("{card:?} {} {shapes:?}", software()?)))
}

/// Identifies the driver, torch, NVRTC and this executable.
fn software() -> Result<String> {
    let system = system();
    // The driver's API gives its CUDA version only, which several releases share.
    let release = fs::read_to_string("/sys/module/nvidia/version").unwrap_or_default();
    let build = fs::metadata(std::env::current_exe()?)?;
    let build = (build.len(), build.modified().ok());
    Ok(format!("{:?}", (system.driver, release, system.torch, system.nvrtc, build)))
}
