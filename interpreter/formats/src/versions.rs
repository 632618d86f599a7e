//! The current version of every format that has one, which is stored as `format_version`.
//!
//! Increase a version when an older reader would misread the new form. The reader of a format handles its older versions.

/// `state.json` and the other files of a resume state.
pub const RESUME_STATE: u32 = 10;

/// The first resume state whose cursors count the rows of an epoch's incomplete last batch.
pub const RESUME_STATE_WITH_TAILS: u32 = 9;

/// The first resume state that stores where each task of a mixture stands in its rows.
pub const RESUME_STATE_WITH_TASK_POSITIONS: u32 = 10;

/// `manifest.json` of a run directory.
pub const MANIFEST: u32 = 1;

/// The planner's forecast, as in `forecast.json`.
pub const FORECAST: u32 = 1;

/// The profile of a machine, which `rlhf profile` writes.
pub const MACHINE_PROFILE: u32 = 1;

/// `sweep.json`, from which a sweep is resumed.
pub const SWEEP_RECORD: u32 = 1;

/// The summary of a sweep's variants.
pub const SWEEP_SUMMARY: u32 = 1;

/// The diagnostics that the command line prints as JSON.
pub const JSON_DIAGNOSTICS: u32 = 1;
