//! Plans and runs, drawn.

mod forecasts;
mod html;
mod results;
mod runs;
mod text;
