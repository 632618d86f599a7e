//! A plan's forecast on a machine that `rlhf profile` has measured, as JSON: for `bench/plans`.
//!
//!     predict MACHINE.json PROGRAM.rlhf CONFIG.json PROMPT_TOKENS LAYOUT|PLAN.rlhf...
//!
//! All models have the shape of one configuration. Prints a [`Forecast`] a line.

use std::path::Path;

use rlhf_lang::compile::{Request, compile};
use rlhf_lang::graph::{Dtype, Graph};
use rlhf_lang::plan::compile_plan;
use rlhf_lang::source::Sources;
use rlhf_plan::estimate::cost::Costs;
use rlhf_plan::estimate::forecast::Forecast;
use rlhf_plan::estimate::machine::Machine;
use rlhf_plan::estimate::simulate::Calls;
use rlhf_plan::estimate::work::{MeanLengths, PassLimits, Workload};
use rlhf_plan::layout::Layout;
use rlhf_plan::placement::Placement;
use rlhf_plan::shape::ModelShape;

type Outcome<T> = Result<T, Box<dyn std::error::Error>>;

/// Memory of the machine; the plans fit in any case.
const MEMORY: u64 = 64_000_000_000;

fn main() -> Outcome<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [machine, program, config, prompt, plans @ ..] = &args[..] else {
        return Err("a machine, a program, a configuration, a length and plans".into());
    };

    let machine: Machine = serde_json::from_str(&std::fs::read_to_string(machine)?)?;
    let text = std::fs::read_to_string(program)?;
    let compiled = compile(&request(program, &text));
    let graph = compiled.graph.ok_or("the program has errors")?;
    let config = serde_json::from_str(&std::fs::read_to_string(config)?)?;
    let shapes = vec![ModelShape::from_config(&config)?; graph.models.len()];

    for plan in plans {
        let placement = placement(&graph, plan)?;
        let cluster = machine.cluster(placement.ranks, MEMORY);
        let calls = Calls::new(Costs {
            workload: Workload {
                graph: &graph,
                shapes: &shapes,
                dtype: Dtype::F32,
                lengths: MeanLengths { prompt: prompt.parse()?, response: None, prefix: 0 },
                longest_rows: Default::default(),
                recorded: &[],
                rewards: &[],
                limits: PassLimits::OWN,
            },
            cluster: &cluster,
        });
        let forecast = Forecast::new(&calls, &placement);
        println!("{}", serde_json::to_string(&forecast)?);
    }
    Ok(())
}

fn placement(graph: &Graph, plan: &str) -> Outcome<Placement> {
    if !Path::new(plan).is_file() {
        return Ok(Placement::symmetric(graph, plan.parse::<Layout>()?));
    }

    let text = std::fs::read_to_string(plan)?;
    let planned = compile_plan(&request(plan, &text), graph, &Sources::default());
    let place = planned.place.ok_or("the plan has errors")?;
    Placement::of(graph, &place).map_err(|diagnostics| format!("{diagnostics:?}").into())
}

fn request<'a>(name: &'a str, text: &'a str) -> Request<'a> {
    Request { name, text, overrides: &[], load: &|_| None }
}
