//! Writes the pages of a few plans, and of the runs whose directories are named, to look at them in a browser:
//! `cargo run -p rlhf-reports --example draw -- OUT [GRAPH.svg] [runs/grpo-1…]`.

use std::fs::{read_to_string, write};
use std::path::Path;

use rlhf_reports::{PlanPage, Run, headline, plan_page, report_page, svg, timeline};

#[path = "../tests/pages/forecasts.rs"]
mod forecasts;
#[path = "../tests/pages/runs.rs"]
mod runs;

fn main() -> std::io::Result<()> {
    let mut arguments = std::env::args().skip(1).peekable();
    let out = arguments.next().unwrap_or_else(|| ".".into());
    let out = Path::new(&out);
    let graph = match arguments.next_if(|a| a.ends_with(".svg")) {
        Some(path) => read_to_string(path)?,
        None => String::new(),
    };
    let runners_up = forecasts::runners_up();
    let plans = [
        ("one", forecasts::one()),
        ("eight", forecasts::eight()),
        ("sixty-four", forecasts::sixty_four()),
        ("thousand", forecasts::thousand()),
    ];
    for (name, forecast) in &plans {
        println!("{}\n{}\n", timeline(forecast, 80), headline(forecast));
        write(out.join(format!("{name}.svg")), svg(forecast))?;
        let page = PlanPage {
            forecast,
            // They lost against this plan alone.
            runners_up: if *name == "eight" { &runners_up } else { &[] },
            graph: &graph,
        };
        write(out.join(format!("{name}.html")), plan_page(&page))?;
    }
    let run = Run {
        forecast: Some(forecasts::eight()),
        graph: graph.clone(),
        ..Run::read("runs/ppo-1", runs::metrics(400), runs::samples(400))
    };
    write(out.join("run.html"), report_page(&run))?;
    for (i, run) in arguments.enumerate() {
        let lines = |file: &str| read_to_string(Path::new(&run).join(file)).unwrap_or_default();
        let (metrics, samples) = (lines("metrics.jsonl"), lines("samples.jsonl"));
        let run = Run { graph: graph.clone(), ..Run::read(&run, metrics.lines(), samples.lines()) };
        write(out.join(format!("run-{i}.html")), report_page(&run))?;
    }
    Ok(())
}
