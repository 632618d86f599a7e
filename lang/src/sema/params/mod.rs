//! Params and settings, and the values that a run gives to them and to the options of items.

mod case;
mod eval_interval;
pub(super) mod options;
mod param;
pub(crate) mod replacement;
mod setting_options;
pub(super) mod settings;
mod unknown_param;
