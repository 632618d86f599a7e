//! Plans and runs, drawn.

mod forecasts;
mod html;
mod runs;
mod text;
