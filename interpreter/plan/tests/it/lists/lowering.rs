//! The instruction lists of small plans.

use std::time::Instant;

use rlhf_lang::graph::Scope;
use rlhf_plan::layout::Layout;
use rlhf_plan::placement::Placement;
use rlhf_plan::program::{Instruction, RankProgram};
use rlhf_plan::rehearse::rehearse;

use super::programs::{SUMS, program, shipped};

#[test]
fn single_rank_calls_every_node_in_graph_order() {
    for shipped in shipped() {
        let graph = &shipped.graph;
        let order = |scope| {
            let nodes = graph.order(scope).into_iter();
            nodes.map(Instruction::Call).collect::<Vec<_>>()
        };
        let program = RankProgram::single(graph);
        assert_eq!(program.step, order(Scope::Step), "{}", graph.name);
        for (index, list) in program.evals.iter().enumerate() {
            assert_eq!(*list, order(Scope::Eval(index as u32)), "{}", graph.name);
        }
        assert_eq!((program.rank, program.ranks), (0, 1));
    }
}

#[test]
fn disjoint_meshes_exchange_results_as_late_as_they_can() {
    let sums = program("sums", SUMS);
    let placement = sums.on(2, "roll on gpus(0, 1)\n ref on gpus(1, 2)\n train policy on gpus(0, 1)");
    let [first, second] = &sums.steps(&placement)[..] else {
        panic!("two ranks");
    };
    assert_eq!(first.join(", "), "sums, roll, roll > 1, r, adv, ref < 1, train policy");
    assert_eq!(second.join(", "), "sums, roll < 0, ref, ref > 0");
}

#[test]
fn weight_copies_are_shared_by_calls_with_the_same_sharding() {
    let sums = program("sums", SUMS);
    let symmetric =
        RankProgram::all(&sums.graph, &Placement::symmetric(&sums.graph, "d2z1m4".parse().expect("a layout")));
    let copies = &symmetric[1].copies;
    assert_eq!(copies.len(), 2, "one of the policy, one of its anchor");
    let roll = sums.node("roll");
    let train = sums.node("train policy");
    assert_eq!(symmetric[0].copy_of[&roll.0], symmetric[0].copy_of[&train.0]);
    let layout = copies[symmetric[0].copy_of[&roll.0].0 as usize].mesh.layout;
    assert_eq!((layout.zero, layout.micro), (1, Some(4)), "as it is trained");

    let mixed = sums.on(
        2,
        "roll on gpus(0, 2) { tp: 2 }\n ref on gpus(0, 1) { offload: host }\n train policy on gpus(0, 2) { dp: 2 }",
    );
    let steps = sums.steps(&mixed);
    assert_eq!(
        steps[0].join(", "),
        "sums, policy d2t1p1 -> d1t2p1, roll, policy freed, anchor back, ref, ref > 1, anchor away, r, adv, train policy"
    );
    assert_eq!(steps[1].join(", "), "sums, policy d2t1p1 -> d1t2p1, roll, policy freed, r, adv, ref < 0, train policy");
}

#[test]
fn ema_update_runs_on_its_own_mesh_towards_master_weights() {
    let with_ema = SUMS.replace("  log reward", "  next anchor = lerp(anchor, policy, 0.1)\n  log reward");
    let sums = program("sums", &with_ema);
    let plan = |reference: &str| {
        let lines = format!("roll on gpus(0, 2)\n train policy on gpus(0, 2)\n ref on {reference}");
        let placement = sums.on(2, &lines);
        let programs = RankProgram::all(&sums.graph, &placement);
        rehearse(&sums.graph, &placement, &programs).expect("the lists fit");
        let last = |p: &RankProgram| sums.words(p, &p.step).join(", ");
        (programs[0].clone(), last(&programs[0]), last(&programs[1]))
    };
    let blend = sums.node("next anchor").0;

    let (colocated, _, last) = plan("gpus(0, 2)");
    assert!(last.ends_with("train policy, next anchor"), "{last}");
    let train = sums.node("train policy").0;
    assert_eq!(colocated.toward[&blend], colocated.copy_of[&train]);

    let (apart, first, second) = plan("gpus(1, 2)");
    assert!(first.ends_with("train policy, policy d2t1p1 -> d1t1p1"), "{first}");
    assert!(second.ends_with("train policy, policy d2t1p1 -> d1t1p1, next anchor, policy freed"), "{second}");
    let exact: Vec<bool> = apart.copies.iter().map(|c| c.exact).collect();
    assert_eq!(exact, [false, false, true]);
}

#[test]
fn stale_copy_is_refreshed_after_its_last_use() {
    let sums = program("sums", &SUMS.replace("temperature: 1)", "temperature: 1, stale: 1)"));
    let apart = sums.on(2, "roll on gpus(0, 1) { offload: host }\n ref on gpus(1, 2)\n train policy on gpus(1, 2)");
    let steps = sums.steps(&apart);
    assert_eq!(steps[0].join(", "), "sums, policy back, roll, roll > 1, policy d1t1p1 -> d1t1p1, policy away");
    assert_eq!(steps[1].join(", "), "sums, policy d1t1p1 -> d1t1p1, roll < 0, ref, r, adv, train policy");

    let programs = RankProgram::all(&sums.graph, &apart);
    assert!(programs.iter().all(|p| p.overlaps));
    // The training rank computes the metrics, so the sampling rank waits for nothing else.
    assert_eq!(programs[0].reporter, 1);

    let alone = RankProgram::single(&sums.graph);
    assert_eq!((alone.copies.len(), alone.overlaps), (3, false));
    rehearse(&sums.graph, &apart, &programs).expect("the lists fit");
}

#[test]
fn iterations_overlap_where_sampling_shares_no_rank_with_the_critic() {
    let ppo = shipped().into_iter().find(|p| p.graph.name == "ppo").expect("it is shipped");
    let lowered = |policy: &str, critic: &str| {
        let placement =
            ppo.on(2, &format!("roll on gpus(0, 1)\n train policy on gpus({policy})\n train critic on gpus({critic})"));
        let programs = RankProgram::all(&ppo.graph, &placement);
        rehearse(&ppo.graph, &placement, &programs).expect("the lists fit");
        (programs[0].overlaps, programs[0].reporter, programs[0].prefetched.len())
    };

    assert_eq!(lowered("0, 1", "1, 2"), (true, 1, 0));
    assert_eq!(lowered("1, 2", "1, 2"), (true, 1, 1));
    assert_eq!(lowered("0, 2", "1, 2"), (true, 1, 1));
    assert_eq!(lowered("1, 2", "0, 2"), (false, 0, 0));
}

#[test]
fn iterations_overlap_only_if_sampling_reads_no_updated_weights() {
    let overlaps = |text: &str| {
        let sums = program("sums", text);
        let placement = sums.on(2, "roll on gpus(0, 1)\n ref on gpus(0, 1)\n train policy on gpus(1, 2)");
        RankProgram::new(&sums.graph, &placement, 0).overlaps
    };
    let frozen = SUMS.replace("generate(policy", "generate(anchor");
    let ema = frozen.replace("  log reward", "  next anchor = lerp(anchor, policy, 0.1)\n  log reward");

    assert_eq!([SUMS, &frozen, &ema].map(overlaps), [false, true, false]);
}

#[test]
fn stale_copy_is_not_made_for_evaluations_or_frozen_models() {
    let text = SUMS.replace("generate(policy, question, temperature: 1)", "generate(anchor, question, stale: 2)");
    let held = format!(
        "{text}\ndata held = jsonl(\"held.jsonl\") {{ question: text }}\neval every 5 over held {{\n  best = generate(policy, question, temperature: 0, stale: 1)[T: ..8]\n  log length: mean(len(best, T))\n}}\n"
    );
    let program = RankProgram::single(&program("sums", &held).graph);
    assert!(program.copies.iter().all(|copy| !copy.late));
    assert_eq!(program.copies.len(), 2);
}

#[test]
fn senders_are_the_ranks_with_overlapping_responses() {
    let sums = program("sums", SUMS);
    let lines = "roll on gpus(0, 6) { dp: 6 }\n ref on gpus(6, 10) { dp: 4 }\n train policy on gpus(6, 10) { dp: 4 }";
    let programs = RankProgram::all(&sums.graph, &sums.on(10, lines));
    assert_eq!(programs[0].sections, [0..6, 6..10]);
    let senders = programs[6..].iter().map(|program| program.senders(sums.node("roll")));
    assert_eq!(senders.collect::<Vec<_>>(), [[0, 1], [1, 2], [3, 4], [4, 5]]);
}

#[test]
fn python_reward_is_colocated_with_sampling_unless_placed() {
    let declared = "reward exact(t: text) -> float = python(\"s.py:f\", timeout: 1, otherwise: 0)";
    let text = SUMS.replace("  log reward", "  s = exact(roll.text)\n  log s: mean(s)\n  log reward");
    let sums = program("sums", &format!("{declared}\n{text}"));
    let lines = "roll on gpus(4, 8) { dp: 2, pp: 2 }\n ref on gpus(0, 4)\n train policy on gpus(0, 4)";
    let reward = sums.node("s");

    let follows = sums.on(8, lines);
    assert_eq!(follows.mesh(reward).map(|mesh| mesh.ranks()), Some(4..6));
    assert_eq!(sums.place(&follows.source(&sums.graph)), follows);

    // A reward makes no section, and the one that has its rank evaluates its arguments.
    let named = RankProgram::all(&sums.graph, &sums.on(8, &format!("{lines}\n s on gpus(1, 2)")));
    assert_eq!(named[0].sections, [0..4, 4..8]);
    assert_eq!(named[0].callers[&reward.0], 0..4);
}

#[test]
fn lowering_is_linear_in_the_number_of_ranks() {
    let ppo = shipped().into_iter().find(|p| p.graph.name == "ppo");
    let ppo = ppo.expect("it is shipped");
    let layout = Layout { dp: 2, tp: 8, pp: 64, ..Layout::default() };
    let placement = Placement { machine: 8, ..Placement::symmetric(&ppo.graph, layout) };

    let start = Instant::now();
    let programs = RankProgram::all(&ppo.graph, &placement);
    let lowered = start.elapsed();
    let count = rehearse(&ppo.graph, &placement, &programs).expect("the lists fit");
    println!("1024 ranks: lowered in {lowered:?}, with the rehearsal {:?}", start.elapsed());
    // Work is counted rather than time: it grows with the ranks, not with their square.
    assert!(count.instructions < 1024 * 2 * 40, "{count:?}");
}
