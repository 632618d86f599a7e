//! Fingerprint of the program that a plan file was generated for.
//!
//! A comment line in the file has one digest per call, of its workload and its model. Without that line nothing is compared.

use rlhf_lang::diag::{Code, Diagnostic};
use rlhf_lang::graph::{Dtype, Graph, Scope};
use rlhf_lang::source::Span;
use rlhf_plan::estimate::work::{MeanLengths, PassLimits, Workload};

use crate::run_dir::manifest::sha256;

/// Prefix of the fingerprint line.
pub const LINE: &str = "// Made for ";

/// Formats the fingerprint line of a program.
pub fn line(graph: &Graph) -> String {
    let digests = digests(graph).into_iter();
    let digests: Vec<String> = digests.map(|(n, digest)| format!("{n} {digest}")).collect();
    format!("{LINE}{}\n", digests.join(", "))
}

/// Reports P212 for a plan that was generated for another version of the program.
pub fn check(plan: &str, graph: &Graph, span: Span) -> Option<Diagnostic> {
    // Only the calls of a step have digests.
    let line = plan.lines().find_map(|line| line.strip_prefix(LINE)).filter(|_| !graph.only_evaluates())?;
    let stored: Vec<(&str, &str)> = line.split(", ").filter_map(|digest| digest.rsplit_once(' ')).collect();
    let current = digests(graph);

    let is_same = |(name, digest): &&(String, String)| stored.contains(&(name.as_str(), digest.as_str()));
    let changed = current.iter().filter(|digest| !is_same(digest));
    let removed = stored.iter().filter(|(name, _)| current.iter().all(|(other, _)| other != name));
    let names: Vec<String> = changed
        .map(|(name, _)| name.as_str())
        .chain(removed.map(|(name, _)| *name))
        .map(|name| format!("`{name}`"))
        .collect();
    if names.is_empty() {
        return None;
    }

    let message =
        format!("this plan was made for another version of `{}`, which differs in {}", graph.name, names.join(", "));
    let warning = Diagnostic::warning(Code::StalePlan, span, message);
    Some(warning.help("it still gives the same results; `rlhf plan` finds the fastest one for this version"))
}

/// Returns the name and digest of each call that a plan places.
fn digests(graph: &Graph) -> Vec<(String, String)> {
    let workload = Workload {
        graph,
        shapes: &[],
        // Digests do not depend on the device.
        dtype: Dtype::F32,
        // Sequence lengths depend on the data, not on the program.
        lengths: MeanLengths { prompt: 1.0, response: None, prefix: 0 },
        longest_rows: Default::default(),
        recorded: &[],
        rewards: &[],
        limits: PassLimits::OWN,
    };

    let digest = |id| {
        let model = workload.model(id).map(|id| {
            let checkpoint = graph.head(id).checkpoint();
            (checkpoint, workload.dtype(id), &graph.model(id).lora)
        });
        let text = format!("{:?} {model:?}", workload.of(id)?);
        // The digest is of the `Debug` text. Two fields were added to that text later; they are removed where they have
        // their default values, so that older plans still match.
        let digest = sha256(&text.replace(", base: Full", "").replace(", tokens: []", ""));
        Some((graph.dag.node(id).name.clone(), digest[..8].into()))
    };
    graph.order(Scope::Step).into_iter().filter_map(digest).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use rlhf_lang::compile::{Request, compile};

    fn graph(text: &str) -> Graph {
        let request = Request { name: "p.rlhf", text, overrides: &[], load: &|_| None };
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
    fn fingerprint_mismatch_names_only_calls_whose_workload_changed() {
        let saved = line(&graph(PROGRAM));
        let check = |text: &str| check(&saved, &graph(text), Span::default());
        assert_eq!(check(PROGRAM), None);
        assert_eq!(check(&PROGRAM.replace("1e-3", "1e-4")), None);
        assert_eq!(check(&format!("// a comment\n{PROGRAM}")), None);

        let longer = check(&PROGRAM.replace("..4", "..8")).expect("it is another program");
        assert!(longer.message.ends_with("in `roll`, `train policy`"), "{longer:?}");
        let renamed = check(&PROGRAM.replace("roll", "drawn")).expect("it is another program");
        assert!(renamed.message.ends_with("in `drawn`, `roll`"), "{renamed:?}");
    }
}
