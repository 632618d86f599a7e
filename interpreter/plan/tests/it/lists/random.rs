//! Random plans give consistent instruction lists, and round-trip through source text and JSON.

use std::collections::BTreeSet;
use std::rc::Rc;

use proptest::prelude::*;
use rlhf_lang::graph::{Graph, NodeKind, Scope};
use rlhf_plan::placement::Placement;
use rlhf_plan::program::RankProgram;
use rlhf_plan::rehearse::rehearse;

use super::programs::{Compiled, late, shipped};

thread_local! {
    static SHIPPED: Rc<Vec<Compiled>> = Rc::new(shipped().into_iter().chain(late()).collect());
}

/// Names that a plan can place, and whether each trains.
fn names(graph: &Graph) -> BTreeSet<(String, bool)> {
    let nodes = graph.dag.order().map(|id| graph.dag.node(id));
    let placed = nodes.filter_map(|node| match node.kind {
        NodeKind::Train(_) => Some((node.name.clone(), true)),
        NodeKind::Generate { .. } | NodeKind::Forward(_) | NodeKind::Reward { .. } => Some((node.name.clone(), false)),
        _ => None,
    });
    placed.collect()
}

/// One line of a plan: whether it is there, its first rank, its sharding and its settings.
type Line = (bool, usize, [usize; 3], [bool; 4]);

fn line() -> impl Strategy<Value = Line> {
    let degrees = [1usize..4, 1..4, 1..3];
    (prop::bool::weighted(0.8), 0usize..12, degrees, any::<[bool; 4]>())
}

fn written(graph: &Graph, machines: usize, lines: &[Line]) -> String {
    let mut text = format!("place p on cluster(nodes: {machines}, gpus: 8) {{\n");
    let ranks = machines * 8;
    for ((name, trains), (is_present, first, [dp, tp, pp], [zero, sp, host, recomputes])) in
        names(graph).iter().zip(lines)
    {
        if !is_present {
            continue;
        }

        // Replicas divide the rows of an update.
        let is_even = graph.loads(Scope::Step).all(|(_, rows, _)| graph.most(rows).is_some_and(|n| n % 2 == 0));
        let dp = if *trains { 1 + dp % 2 * usize::from(is_even) } else { *dp };
        let count = dp * tp * pp;
        let first = first % (ranks + 1 - count.min(ranks));

        let settings = [
            (*zero, "zero: 3"),
            (*sp, "sp: true"),
            (*host, "offload: host"),
            (*recomputes, "micro: 2, recompute: true"),
        ];
        let settings = settings.iter().filter(|(is_set, _)| *is_set).map(|(_, s)| format!(", {s}"));
        let settings: String = settings.collect();
        text += &format!("  {name} on gpus({first}, {}) {{ dp: {dp}, tp: {tp}, pp: {pp}{settings} }}\n", first + count);
    }
    text + "}\n"
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn random_plans_pass_the_rehearsal_and_round_trip(
        which in any::<prop::sample::Index>(),
        machines in 3usize..5,
        lines in prop::collection::vec(line(), 16),
    ) {
        let shipped = SHIPPED.with(Rc::clone);
        let program = which.get(&shipped);
        let graph = &program.graph;
        let placement = program.place(&written(graph, machines, &lines));

        let programs = RankProgram::all(graph, &placement);
        if let Err(fault) = rehearse(graph, &placement, &programs) {
            panic!("{}: {}\n{}", graph.name, fault.diagnostic.message, placement.source(graph));
        }
        prop_assert_eq!(&RankProgram::new(graph, &placement, 1), &programs[1]);

        let reparsed = program.place(&placement.source(graph));
        prop_assert_eq!(&reparsed, &placement);
        let json = serde_json::to_string(&placement).expect("plain data");
        let sent: Placement = serde_json::from_str(&json).expect("what was written");
        prop_assert_eq!(sent, placement);
    }
}
