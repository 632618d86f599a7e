//! Integration tests of `rlhf`.

mod commands;
mod devices;
mod dtypes;
mod hub;
mod launch;
mod libtorch;
mod machines;
mod mock_hub;
mod params;
mod placement;
mod planning;
mod python;
mod ranks;
mod run;
mod sweep;
mod untrusted;
mod verdict;
mod watch;
mod writing;
mod wrong_data;
