//! Lists that do not fit are refused before anything starts, in words that name both sides.

use rlhf_plan::program::{Instruction, RankProgram};
use rlhf_plan::rehearse::{Mismatch, rehearse};

use super::programs::{Compiled, SUMS, program};

/// The anchor has a rank of its own, which helps to train, too.
const PLAN: &str = "roll on gpus(0, 1)\n ref on gpus(1, 2)\n train policy on gpus(0, 2)";

fn broken(sums: &Compiled, spoil: impl FnOnce(&mut [RankProgram])) -> Mismatch {
    let placement = sums.on(2, PLAN);
    let mut programs = RankProgram::all(&sums.graph, &placement);
    rehearse(&sums.graph, &placement, &programs).expect("the lists fit as they are derived");
    spoil(&mut programs);
    rehearse(&sums.graph, &placement, &programs).expect_err("a list is broken")
}

/// Takes an instruction out of a rank's step.
fn take(program: &mut RankProgram, instruction: Instruction) {
    let at = program.step.iter().position(|i| *i == instruction);
    program.step.remove(at.expect("it is there"));
}

#[test]
fn ranks_that_wait_for_each_other_are_both_named() {
    let sums = program("sums", SUMS);
    let (reference, train) = (sums.node("ref"), sums.node("train policy"));
    let send = Instruction::Send { node: reference, to: 0 };
    let fault = broken(&sums, |programs| {
        take(&mut programs[1], send);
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
fn what_is_missing_left_over_or_out_of_turn_is_named() {
    let sums = program("sums", SUMS);
    let (roll, reference, train) = (sums.node("roll"), sums.node("ref"), sums.node("train policy"));
    let said = |spoil: &dyn Fn(&mut [RankProgram])| broken(&sums, spoil).diagnostic.message.clone();
    let send = |node, to| Instruction::Send { node, to };
    assert_eq!(
        said(&|p| {
            take(&mut p[1], send(reference, 0));
            take(&mut p[1], Instruction::Call(train));
        }),
        "rank 0 waits for `ref` from rank 1, which has ended"
    );
    assert_eq!(said(&|p| p[0].step.push(send(roll, 1))), "rank 0 sends `roll` to rank 1, which never receives it");
    assert_eq!(
        said(&|p| take(&mut p[0], Instruction::Receive { node: reference, from: 1 })),
        "rank 0 reaches `train policy` without `ref`"
    );
    assert_eq!(
        said(&|p| p.iter_mut().for_each(|p| take(p, Instruction::Call(train)))),
        "rank 0 leaves out `train policy`"
    );
    assert_eq!(said(&|p| p[0].step.insert(3, Instruction::Call(reference))), "rank 0 does not belong to `ref`");
}

#[test]
fn weights_of_an_earlier_iteration_are_noticed() {
    let sums = program("sums", SUMS);
    let fault = broken(&sums, |programs| {
        for program in programs {
            let moves = |i: &Instruction| matches!(i, Instruction::Reallocate { .. });
            program.step.retain(|i| !moves(i));
        }
    });
    assert_eq!(fault.diagnostic.message, "`roll` reads `policy` as it was after 0 changes, and needs it after 1");
}
