//! Trials of a loss on small synthetic batches, without a model.
//!
//! [`signals`] finds the expressions by which a program ranks responses. In a [`batch`], responses differ in one of
//! them, and an [`evaluation`] gives the gradient at every token. A value that only a run knows is tried both ways, and
//! a fault is reported only if no such assumption removes it. No trial depends on the names in a program.

mod batch;
mod credit;
mod critic;
mod demonstrations;
mod direction;
mod effect;
mod empty_response;
mod evaluation;
mod indifference;
mod loss;
mod references;
mod shape;
mod signals;
mod tape;

use super::analysis::Analysis;
use crate::diag::Diagnostic;
use crate::graph::ForwardOutput;
use direction::Ranking;
use loss::Loss;
use signals::Signals;

/// The first failed trial of each loss.
pub(super) fn failures(analysis: &Analysis) -> Vec<Diagnostic> {
    let signals = Signals::new(analysis);
    let losses =
        Vec::from_iter(analysis.trains().filter_map(|(train, span)| Loss::new(analysis, &signals, train, span)));
    let rankings = Vec::from_iter(losses.iter().flat_map(Ranking::all));

    let try_subject = |ranking: &Ranking| match ranking.subject.output {
        ForwardOutput::Value => {
            critic::check(ranking).or_else(|| direction::reversed(ranking, &[])).or_else(|| credit::check(ranking))
        }
        _ => direction::reversed(ranking, &rankings)
            .or_else(|| indifference::check(ranking))
            .or_else(|| direction::truncation(ranking))
            .or_else(|| direction::added_baseline(ranking))
            .or_else(|| direction::entropy(ranking))
            .or_else(|| empty_response::check(ranking))
            .or_else(|| credit::check(ranking)),
    };

    let try_loss = |loss: &Loss| {
        let mut of_loss = rankings.iter().filter(|ranking| ranking.loss.span == loss.span);
        references::check(loss)
            .or_else(|| demonstrations::check(loss))
            .or_else(|| of_loss.find_map(try_subject))
            .filter(|_| !loss.is_exhausted())
    };
    losses.iter().filter_map(try_loss).collect()
}
