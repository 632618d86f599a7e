//! Declarations of a program's items: models, datasets, rewards, states, pools and the plan.

pub(super) mod held_rows;
mod held_share;
mod item;
mod model;
mod optim;
mod place;
pub(super) mod pool;
mod services;
mod source;
mod state;
