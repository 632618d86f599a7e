//! What a written plan remembers of the program it was made for.
//!
//! A line of its comment has a mark for each call: a digest of how much the call computes, and of which model. Without
//! the line nothing is compared.

use rlhf_lang::diag::Diagnostic;
use rlhf_lang::graph::{Dtype, Graph, ModelKind, Scope};
use rlhf_lang::source::Span;
use rlhf_plan::estimate::work::{MeanLengths, PassLimits, Workload};
use sha2::{Digest, Sha256};

/// What that line begins with.
pub const LINE: &str = "// Made for ";

/// The line for this version of a program.
pub fn line(graph: &Graph) -> String {
    let marks = marks(graph);
    let marks: Vec<String> = marks
        .iter()
        .map(|(n, mark)| format!("{n} {mark}"))
        .collect();
    format!("{LINE}{}\n", marks.join(", "))
}

/// P212: a plan that was made for another version of the program.
pub fn check(plan: &str, graph: &Graph, span: Span) -> Option<Diagnostic> {
    let line = plan.lines().find_map(|line| line.strip_prefix(LINE))?;
    let then: Vec<(&str, &str)> = line
        .split(", ")
        .filter_map(|mark| mark.rsplit_once(' '))
        .collect();
    let now = marks(graph);
    let is_same = |(name, mark): &&(String, String)| then.contains(&(name.as_str(), mark.as_str()));
    let changed = now.iter().filter(|mark| !is_same(mark));
    let gone = then
        .iter()
        .filter(|(name, _)| now.iter().all(|(n, _)| n != name));
    let names: Vec<String> = changed
        .map(|(name, _)| name.as_str())
        .chain(gone.map(|(name, _)| *name))
        .map(|name| format!("`{name}`"))
        .collect();
    if names.is_empty() {
        return None;
    }
    let message = format!(
        "this plan was made for another version of `{}`, which differs in {}",
        graph.name,
        names.join(", ")
    );
    let d = Diagnostic::warning("P212", span, message);
    Some(
        d.help("it runs with the same numbers; `rlhf plan` finds the fastest one for this version"),
    )
}

/// The calls that a plan places, with their marks.
fn marks(graph: &Graph) -> Vec<(String, String)> {
    let workload = Workload {
        graph,
        shapes: &[],
        // Marks are of the program, whatever the device.
        dtype: Dtype::F32,
        // How long texts are is a matter of the data.
        lengths: MeanLengths {
            prompt: 1.0,
            response: None,
        },
        rewards: &[],
        limits: PassLimits::OWN,
    };
    let mark = |id| {
        let model = workload.model(id).map(|id| {
            let model = graph.model(id);
            let origin = match model.kind {
                ModelKind::Frozen(origin) => graph.model(origin),
                _ => model,
            };
            (origin.kind.checkpoint(), workload.dtype(id), &model.lora)
        });
        let text = format!("{:?} {model:?}", workload.of(id)?);
        // Plans from before there was a choice keep their marks.
        let digest = Sha256::digest(text.replace(", base: Full", ""));
        let hex: String = digest[..4]
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect();
        Some((graph.dag.node(id).name.clone(), hex))
    };
    graph
        .order(Scope::Step)
        .into_iter()
        .filter_map(mark)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use rlhf_lang::compile::{Request, compile};

    fn graph(text: &str) -> Graph {
        let request = Request {
            name: "p.rlhf",
            text,
            overrides: &[],
            load: &|_| None,
        };
        compile(&request).graph.expect("the program is sound")
    }

    const PROGRAM: &str = r#"
data sums = jsonl("sums.jsonl") { question: text }
model policy = causal("./model", optim: adamw(1e-3))
step over sums[B: 4], iterations: 1 {
  roll = generate(policy, question, temperature: 1)[T: ..4]
  train policy { minimize -mean(sum(logp(policy, roll), T)) }
}
"#;

    #[test]
    fn only_calls_that_compute_something_else_are_named() {
        let saved = line(&graph(PROGRAM));
        let check = |text: &str| check(&saved, &graph(text), Span::default());
        assert_eq!(check(PROGRAM), None);
        assert_eq!(check(&PROGRAM.replace("1e-3", "1e-4")), None);
        assert_eq!(check(&format!("// a comment\n{PROGRAM}")), None);
        let longer = check(&PROGRAM.replace("..4", "..8")).expect("it is another program");
        assert!(
            longer.message.ends_with("in `roll`, `train policy`"),
            "{longer:?}"
        );
        let renamed = check(&PROGRAM.replace("roll", "drawn")).expect("it is another program");
        assert!(
            renamed.message.ends_with("in `drawn`, `roll`"),
            "{renamed:?}"
        );
    }
}
