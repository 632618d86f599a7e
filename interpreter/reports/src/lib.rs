//! How plans and finished runs are drawn: text for a terminal, pictures, and pages for a browser.
//!
//! Pure: forecasts and the parsed lines of a run come in, strings go out. A page needs nothing besides itself: no
//! network, no scripts, no fonts. It shows what models wrote, so its own policy forbids scripts altogether.

mod bars;
mod calls;
mod comparison;
mod curve;
mod document;
mod headline;
mod iteration;
mod measured;
mod memory;
mod metrics;
mod panels;
mod plan;
mod report;
mod responses;
mod run;
mod samples;
mod scale;
mod scores;
mod summary;
mod text;
mod timeline;

pub use comparison::comparison_page;
pub use headline::headline;
pub use panels::curves_svg;
pub use plan::{PlanPage, plan_page};
pub use report::report_page;
pub use run::Run;
pub use samples::{Sample, Samples};
pub use scores::Score;
pub use summary::Summary;
pub use text::timeline;
pub use timeline::svg;
