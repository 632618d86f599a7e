//! Plans and runs, drawn.

mod forecasts;
mod html;
mod recorded;
mod results;
mod runs;
mod text;
