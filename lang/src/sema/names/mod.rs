//! Names: modules and imports, scopes, and the checks of names that need no types.

mod editor_facts;
pub(super) mod imports;
pub(super) mod modules;
mod outside_run;
pub(super) mod scope;
pub(super) mod tree;
mod uncalled;
mod unused;
