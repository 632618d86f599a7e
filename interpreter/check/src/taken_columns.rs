//! The columns that reward functions take by name, read from their source.
//!
//! The ranks need them while they read the rows, which is before any reward has been imported. A function whose signature
//! the source does not settle is taken to read every column.

use std::path::Path;

use rlhf_base::untrusted;
use rlhf_data::FOR_REWARDS;
use rlhf_lang::graph::{DataId, Graph, NodeKind, Reward, RewardColumns, RewardSource, Scope};
use rlhf_workers::process::UserCode;
use tree_sitter::Node;

use crate::rule::python_names::{self, children, parse};

/// The columns that may supply verl's `ground_truth`, as `TRUTH_COLUMNS` in the workers' `columns.py` lists them.
const TRUTH_COLUMNS: [&str; 6] = ["ground_truth", "reward_model", "answer", "gold", "target", "label"];

/// The parameters of a function.
#[derive(Debug, PartialEq)]
struct Signature {
    names: Vec<String>,
    /// Whether it may read arguments beyond the named ones.
    reads_others: bool,
}

/// For each dataset, the undeclared columns that the rewards of its rows may read. `folder` is the program's.
pub fn reward_columns(graph: &Graph, folder: &Path) -> Vec<RewardColumns> {
    let mut by_dataset = vec![RewardColumns::default(); graph.data.len()];
    graph.by_task().iter().for_each(|task| add_reward_columns(task, folder, &mut by_dataset));
    by_dataset
}

fn add_reward_columns(graph: &Graph, folder: &Path, by_dataset: &mut [RewardColumns]) {
    for scope in (0..graph.evals.len() as u32).map(Scope::Eval).chain([Scope::Step]) {
        for id in graph.order(scope) {
            let NodeKind::Reward { reward, .. } = graph.dag.node(id).kind else { continue };
            let reward = &graph.rewards[reward.0 as usize];
            let RewardSource::Python { file, function, .. } = &reward.source else { continue };

            let signature = source(file, folder).and_then(|text| Signature::of(&text, function));
            let signature = signature.unwrap_or(Signature { names: vec![], reads_others: true });
            for (DataId(data), ..) in graph.loads(scope) {
                signature.add_to(&mut by_dataset[data as usize], reward);
            }
        }
    }
}

/// The text of a local or a shipped Python module.
fn source(file: &str, folder: &Path) -> Option<String> {
    match UserCode::find(folder, file)? {
        UserCode::Shipped(text) => Some(text.into()),
        _ => untrusted::read(&UserCode::local_file(folder, file)?).ok(),
    }
}

impl Signature {
    /// The signature of a function that is defined at the top level of a module; `None` for anything else.
    fn of(text: &str, function: &str) -> Option<Signature> {
        let tree = parse(text)?;
        let source = |node: Node| &text[node.byte_range()];
        let is_function = |node: &Node| {
            node.kind() == "function_definition" && node.child_by_field_name("name").map(source) == Some(function)
        };
        let statement = children(tree.root_node()).into_iter().rfind(|node| {
            is_function(node) || node.child_by_field_name("definition").as_ref().is_some_and(is_function)
        })?;
        let definition = statement.child_by_field_name("definition").unwrap_or(statement);

        // A decorator or a later binding may put another function under the name.
        let is_rebound = python_names::names(&text[statement.end_byte()..])
            .is_none_or(|later| later.iter().any(|name| name == function));
        let mut signature = Signature { names: vec![], reads_others: definition != statement || is_rebound };

        let body = identifiers(definition.child_by_field_name("body")?, text);
        for parameter in children(definition.child_by_field_name("parameters")?) {
            let Some(name) = identifiers(parameter, text).first().copied() else { continue };
            if source(parameter).starts_with("**") {
                signature.reads_others |= [name, "locals", "vars"].iter().any(|reader| body.contains(reader));
            } else if !source(parameter).starts_with('*') {
                signature.names.push(name.into());
            }
        }
        Some(signature)
    }

    /// Adds the columns that a reward with this signature gets.
    fn add_to(&self, columns: &mut RewardColumns, reward: &Reward) {
        // With `args:`, the function may be a factory, which returns the one that is called.
        let reads_others = self.reads_others || reward.options.args.is_some();
        // verl's functions of a whole batch have the plural of each name.
        let takes = |column: &str| reads_others || self.names.iter().any(|name| name.trim_end_matches('s') == column);
        columns.aliases.extend(FOR_REWARDS.into_iter().filter(|column| takes(column)).map(String::from));
        if !reward.options.columns {
            return;
        }

        // A declared argument hides the column of its name.
        let is_undeclared = |name: &&String| reward.params.iter().all(|(declared, _)| declared != *name);
        columns.parameters.extend(self.names.iter().filter(is_undeclared).cloned());
        columns.reads_any |= reads_others;
        if takes("ground_truth") {
            columns.aliases.extend(TRUTH_COLUMNS.map(String::from));
        }
    }
}

/// The identifiers within a node, in the order of the text.
fn identifiers<'t>(node: Node, text: &'t str) -> Vec<&'t str> {
    let mut names = vec![];
    let mut pending = vec![node];
    while let Some(node) = pending.pop() {
        if node.kind() == "identifier" {
            names.push(&text[node.byte_range()]);
        }
        pending.extend(children(node).into_iter().rev());
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signature_reads_other_columns_unless_the_source_rules_it_out() {
        for (text, reads_others) in [
            ("def f(response, gold: list[str] = ('a', ')')): ...", false),
            ("async def f(response, *, gold, **kwargs): return gold", false),
            ("def f(x): ...\ndef f(response, *rest, gold): ...", false),
            ("def f(response, gold, **rest: object): return rest['hint']", true),
            ("@wrap\ndef f(response, gold): ...", true),
            ("def f(response, gold): ...\nf = wrap(f)", true),
        ] {
            let names = vec!["response".into(), "gold".into()];
            assert_eq!(Signature::of(text, "f"), Some(Signature { names, reads_others }), "{text}");
        }
        assert_eq!(Signature::of("class f: ...", "f"), None);
    }

    #[test]
    fn truth_columns_are_those_of_the_workers() {
        let line = format!("TRUTH_COLUMNS = (\"{}\")", TRUTH_COLUMNS.join("\", \""));
        assert!(include_str!("../../workers/src/reward/columns.py").contains(&line));
    }
}
