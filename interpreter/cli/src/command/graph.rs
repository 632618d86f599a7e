//! `rlhf graph`

mod lists;

use std::path::Path;

use rlhf_lang::diag::Level;
use rlhf_lang::graph::{self, show};
use rlhf_lang::source::Sources;
use rlhf_plan::job::DeviceType;

use crate::args::{Graph, Plan};
use crate::dtypes;
use crate::outcome::{Outcome, Stop};
use crate::outfile;
use crate::output;
use crate::placement;
use crate::program::{self, Program};
use crate::report::{self, Format};

/// Prints the graph; problems go to standard error.
pub fn graph(args: &Graph) -> Outcome<u8> {
    let output = args.output.as_deref();
    let is_program = output.and_then(Path::extension) == Some("rlhf".as_ref());
    outfile::spare(output, "a drawing", |_| !is_program)?;
    let (program, overrides) = program::one(&args.words)?;
    if args.plan != Plan::default() && !args.program {
        return Err(Stop::usage(
            "a plan changes nothing in the graph",
            "with `--program` it shows in the instructions of the ranks",
        ));
    }
    let compiled = super::compile(&program, &overrides);
    let sound = compiled.diagnostics.is_empty();
    let Some(graph) = compiled.graph.filter(|_| sound) else {
        if sound {
            return Err(Stop::failed(
                format!("`{}` has no step, so it has no graph", program.name),
                "a library can be imported by a program",
            ));
        }
        return Ok(1);
    };
    let text = if args.program {
        match lists_of(args, &program, graph, compiled.sources)? {
            Some(text) => text,
            None => return Ok(1),
        }
    } else if args.svg {
        show::svg(&graph)
    } else if args.dot {
        show::dot(&graph)
    } else if args.mermaid {
        show::mermaid(&graph)
    } else {
        show::text(&graph)
    };
    match &args.output {
        Some(path) => outfile::write(path, &text)?,
        None => output::out(&text),
    }
    Ok(0)
}

/// The instructions of all ranks; `None` after showing what is wrong with the plan.
fn lists_of(
    args: &Graph,
    program: &Program,
    mut graph: graph::Graph,
    mut sources: Sources,
) -> Outcome<Option<String>> {
    let chosen = placement::choose(
        &args.plan,
        DeviceType::Cpu,
        None,
        program,
        &mut graph,
        &mut sources,
    )?;
    let mut found = chosen.diagnostics;
    let shapes = placement::local(&graph, &program.folder);
    if let Some(placement) = &chosen.placement {
        found.extend(placement.check(&graph, &shapes));
    }
    found.retain(|d| d.level == Level::Error);
    report::print(Format::Human, &sources, &found);
    let sound = chosen.placement.filter(|_| found.is_empty());
    Ok(sound
        .map(|placement| lists::lists(&graph, &placement, &shapes, dtypes::on(DeviceType::Cpu))))
}
