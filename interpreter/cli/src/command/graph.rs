//! `rlhf graph`

mod lists;

use std::path::Path;

use rlhf_base::secrets;
use rlhf_driver::plan::{dtypes, placement};
use rlhf_driver::{Error, PlanOptions, Program, Result};
use rlhf_lang::diag::Level;
use rlhf_lang::graph::{self, show};
use rlhf_lang::source::Sources;
use rlhf_plan::job::DeviceType;

use crate::args::{Graph, Plan};
use crate::{outfile, output, progress, words};

/// Prints the graph; problems go to standard error.
pub fn graph(args: &Graph) -> Result<u8> {
    let output = args.output.as_deref();
    let is_program = output.and_then(Path::extension) == Some("rlhf".as_ref());
    outfile::check_writable(output, "a drawing", |_| !is_program)?;
    let program = words::program(&args.words, &args.params)?;
    if args.plan != Plan::default() && !args.program {
        return Err(Error::usage(
            "a plan does not change the graph",
            "add `--program` to see its effect on each rank's instructions",
        ));
    }

    let (graph, sources) = program.compile_graph("it has no graph")?;
    let text = if args.program {
        instruction_lists(args, &program, graph, sources)?
    } else if args.svg {
        show::svg(&graph)
    } else if args.dot {
        show::dot(&graph)
    } else if args.mermaid {
        show::mermaid(&graph)
    } else {
        show::text(&graph)
    };
    let text = secrets::mask(&text);

    match &args.output {
        Some(path) => outfile::write(path, &text)?,
        None => output::out(&text),
    }
    Ok(0)
}

/// Formats the instruction lists of all ranks.
fn instruction_lists(args: &Graph, program: &Program, mut graph: graph::Graph, mut sources: Sources) -> Result<String> {
    let options = PlanOptions {
        placement: args.plan.options(),
        trust: args.scripts.trust(),
        observer: progress::verbose(),
        ..PlanOptions::default()
    };
    let (chosen, mut diagnostics) = placement::choose(&options, program, &mut graph, &mut sources)?;
    let shapes = placement::local_shapes(&graph, &program.folder);
    if let Some(placement) = &chosen {
        diagnostics.extend(placement.check(&graph, &shapes));
    }

    diagnostics.retain(|d| d.level == Level::Error);
    let placement = match chosen {
        Some(placement) if diagnostics.is_empty() => placement,
        _ => return Err(Error::from(diagnostics).with_sources(&sources)),
    };
    let dtype = dtypes::on(DeviceType::Cpu);
    Ok(lists::lists(&graph, &placement, &shapes, dtype))
}
