//! The planner's forecasts against published steps: `bench/yardstick`.
//!
//! Every forecast is the one that `rlhf plan` prints for the job. Nothing is fitted here.

mod jobs;
mod published;

use published::{CALIBRATION, HELD_OUT, Step};
use rlhf_plan::estimate::forecast::Forecast;
use rlhf_plan::estimate::search::{SearchBudget, search};
use rlhf_plan::placement::Placement;

fn main() {
    for (name, steps) in [("calibration", &CALIBRATION[..]), ("held out", &HELD_OUT)] {
        println!("\n{name}\n\n| source | model | `--on` | responses | mean tokens | published | forecast | error |");
        println!("|---|---|---|---|---|---|---|---|");

        let mut errors = vec![];
        let mut within_range = 0;
        for step in steps {
            let Step { source, job, seconds, .. } = step;
            let [prompts, group, _] = job.batch;
            let [_, mean, _] = job.tokens;
            print!("| {source} | {} | `{}` | {prompts} × {group} | {mean} | {seconds:.0} s ", job.model, job.on);

            let Some(forecast) = forecast(step) else {
                println!("| refused | |");
                errors.push(f64::INFINITY);
                continue;
            };
            let error = 100.0 * (forecast.seconds / seconds - 1.0);
            println!("| {:.0} s | {error:+.0} % |", forecast.seconds);
            errors.push(error.abs());
            within_range += usize::from(forecast.range.is_some_and(|r| (r.low..=r.high).contains(seconds)));
        }

        errors.sort_by(f64::total_cmp);
        let median = (errors[(errors.len() - 1) / 2] + errors[errors.len() / 2]) / 2.0;
        println!("\nmedian error {median:.0} %; {within_range} of {} within the forecast's range", steps.len());
    }
}

/// The forecast of a step; none if no plan fits.
fn forecast(step: &Step) -> Option<Forecast> {
    step.job.with_calls(&step.job.cluster(), |calls| match step.layout {
        Some(layout) => {
            let layout = layout.parse().expect("a layout");
            Some(Forecast::new(calls, &Placement::symmetric(calls.costs.workload.graph, layout)))
        }
        None => Some(search(calls, &[], &SearchBudget::default()).ok()?.best),
    })
}
