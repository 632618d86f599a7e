//! The rehearsal rejects inconsistent instruction lists, and names the ranks at fault.

use rlhf_plan::program::{Instruction, RankProgram};
use rlhf_plan::rehearse::{Mismatch, rehearse};

use super::programs::{Compiled, SUMS, program};

/// The anchor has a rank of its own, which helps to train, too.
const PLAN: &str = "roll on gpus(0, 1)\n ref on gpus(1, 2)\n train policy on gpus(0, 2)";

fn broken(sums: &Compiled, corrupt: impl FnOnce(&mut [RankProgram])) -> Mismatch {
    let placement = sums.on(2, PLAN);
    let mut programs = RankProgram::all(&sums.graph, &placement);
    rehearse(&sums.graph, &placement, &programs).expect("the lists fit as they are derived");
    corrupt(&mut programs);
    rehearse(&sums.graph, &placement, &programs).expect_err("a list is broken")
}

/// Takes an instruction out of a rank's step.
fn remove_instruction(program: &mut RankProgram, instruction: Instruction) {
    let at = program.step.iter().position(|i| *i == instruction);
    program.step.remove(at.expect("it is there"));
}

#[test]
fn rehearse_names_both_ranks_of_a_deadlock() {
    let sums = program("sums", SUMS);
    let reference = sums.node("ref");
    let train = sums.node("train policy");
    let send = Instruction::Send { node: reference, to: 0 };
    let fault = broken(&sums, |programs| {
        remove_instruction(&mut programs[1], send);
        programs[1].step.push(send);
    });

    assert_eq!(
        fault.diagnostic.message,
        "rank 0 waits for `ref` from rank 1, which waits for rank 0 at `train policy`"
    );
    assert_eq!(fault.ranks, [0, 1]);
    let spans: Vec<_> = fault.diagnostic.labels.iter().map(|l| l.span).collect();
    let span = |id| sums.graph.dag.node(id).span;
    assert_eq!(spans, [span(reference), span(train)]);
}

#[test]
fn rehearse_names_missing_extra_and_misplaced_instructions() {
    let sums = program("sums", SUMS);
    let roll = sums.node("roll");
    let reference = sums.node("ref");
    let train = sums.node("train policy");
    let message_after = |corrupt: &dyn Fn(&mut [RankProgram])| broken(&sums, corrupt).diagnostic.message.clone();
    let send = |node, to| Instruction::Send { node, to };

    assert_eq!(
        message_after(&|p| {
            remove_instruction(&mut p[1], send(reference, 0));
            remove_instruction(&mut p[1], Instruction::Call(train));
        }),
        "rank 0 waits for `ref` from rank 1, which has ended"
    );
    assert_eq!(
        message_after(&|p| p[0].step.push(send(roll, 1))),
        "rank 0 sends `roll` to rank 1, which never receives it"
    );
    assert_eq!(
        message_after(&|p| remove_instruction(&mut p[0], Instruction::Receive { node: reference, from: 1 })),
        "rank 0 reaches `train policy` without `ref`"
    );
    assert_eq!(
        message_after(&|p| p.iter_mut().for_each(|p| remove_instruction(p, Instruction::Call(train)))),
        "rank 0 leaves out `train policy`"
    );
    assert_eq!(
        message_after(&|p| p[0].step.insert(3, Instruction::Call(reference))),
        "rank 0 does not belong to `ref`"
    );
}

#[test]
fn rehearse_detects_outdated_weights() {
    let sums = program("sums", SUMS);
    let without_moves = |programs: &mut [RankProgram]| {
        for program in programs {
            program.step.retain(|i| !matches!(i, Instruction::Reallocate { .. }));
        }
    };
    let fault = broken(&sums, |programs| without_moves(programs));
    assert_eq!(fault.diagnostic.message, "rank 0 reaches `roll` with `policy` released");

    // A copy that stays has outdated weights instead.
    let fault = broken(&sums, |programs| {
        without_moves(programs);
        for program in programs {
            program.transient.clear();
            program.step.retain(|i| !matches!(i, Instruction::Release(_)));
            program.evals.iter_mut().for_each(|list| list.retain(|i| !matches!(i, Instruction::Release(_))));
        }
    });
    assert_eq!(fault.diagnostic.message, "`roll` reads `policy` as it was after 0 changes, and needs it after 1");
}
