//! The library under the `rlhf` command: checks, plans and runs programs.
//!
//! | entry point | result |
//! |---|---|
//! | [`check()`] | the diagnostics of a [`Program`] and of the files that it names |
//! | [`plan()`] | the fastest placement on a cluster, with its forecast |
//! | [`start`], [`resume`], [`branch`] | a [`Run`], which yields [`Event`]s and can be stopped |
//! | [`RunDir`] | the metrics and samples of a run directory |
//!
//! Nothing here prints, reads the process's arguments, installs a signal handler, exits the process or links libtorch:
//! ranks are child processes. Environment variables count as they do for the command line.
//!
//! The items at the root are the stable interface. The hidden modules serve `rlhf` itself and may change in any release.
//!
//! [`start`] executes the program's reward code. [`check()`] and [`plan()`] execute only shipped rewards and those that
//! a param names, unless the option `trust` is set. Errors in the program are returned by [`start`], and later ones by
//! [`Run::wait`]. Other threads can stop a run through [`Run::stop_handle`]. A diagnostic's `code` can be compared with
//! a [`Code`], and its `known_code()` returns one for a `match`.

mod caller_terms;
mod check;
mod error;
mod evaluation;
mod example_defaults;
mod examples;
mod guessed_secrets;
#[doc(hidden)]
pub mod hardware;
#[doc(hidden)]
pub mod launch;
mod model_settings;
#[doc(hidden)]
pub mod params;
mod paths;
#[doc(hidden)]
pub mod plan;
#[doc(hidden)]
pub mod program;
#[doc(hidden)]
pub mod push;
mod python_objects;
#[doc(hidden)]
pub mod run;
#[doc(hidden)]
pub mod run_dir;
mod script;
#[doc(hidden)]
pub mod servers;
#[doc(hidden)]
pub mod shell;
mod shipped_data;
#[doc(hidden)]
pub mod sweep;
mod trust;
#[doc(hidden)]
pub mod verdict;

pub use check::{CheckOptions, CheckReport, Checker, check};
pub use error::{Error, ErrorKind, Result};
pub use launch::StopHandle;
pub use plan::{PlacementOptions, Plan, PlanOptions, plan};
pub use program::Program;
pub use rlhf_check::{DataPreview, Preview};
pub use rlhf_formats::device::DeviceType;
pub use rlhf_formats::metrics::Report;
pub use rlhf_hub::progress::{Observer, Progress, SharedObserver, Task};
pub use rlhf_lang::diag::{Code, Diagnostic, Level};
pub use rlhf_lang::graph::Dtype;
pub use rlhf_lang::source::Sources;
pub use rlhf_plan::layout::Layout;
pub use rlhf_reports::RunDiagnostic;
pub use run::{Event, Run, RunOptions, RunSummary, Status, branch, extend, resume, start};
pub use run_dir::{Metrics, RunDir};
pub use trust::Trust;
