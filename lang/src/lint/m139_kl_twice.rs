//! M139: the KL to one reference is penalised both in the reward and in the loss.

use super::analysis::Analysis;
use super::m127_kl_sign::distance;
use super::signs::{Sign, Signs};
use crate::diag::{Code, Diagnostic};
use crate::graph::{ExprRef, ModelId, Op};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    analysis
        .trains()
        .filter(|(train, _)| analysis.policy_pass(train).is_some())
        .filter_map(|(train, _)| {
            let signs = Signs::new(analysis, train);
            let with_reference = |e: &ExprRef| Some((*e, reference(analysis, *e, train.model)?));
            let (in_reward, anchor) = signs.weights.keys().find_map(with_reference)?;
            let penalties = signs.loss.iter().filter(|(e, sign)| signs.is_live(**e) && **sign == Sign::Plus);
            let (in_loss, _) = penalties.filter_map(|(e, _)| with_reference(e)).find(|(_, model)| *model == anchor)?;

            let message =
                format!("the KL to `{}` counts twice: in the reward and here in the loss", analysis.model_name(anchor));
            Some(
                Diagnostic::warning(Code::KlTwice, analysis.program_span(in_loss), message)
                    .label(analysis.program_span(in_reward), "in the reward")
                    .help("keep one: PPO and REINFORCE++ have it in the reward, GRPO in the loss"),
            )
        })
        .collect()
}

/// The model other than `trained` in a KL or a log-ratio.
fn reference(analysis: &Analysis, e: ExprRef, trained: ModelId) -> Option<ModelId> {
    let graph = analysis.graph;
    if let Op::OverVocabulary(..) = graph.expr(e).op {
        let passes = analysis
            .values_in(e)
            .into_iter()
            .filter_map(|v| graph.dag.node(*analysis.producers.get(&v)?).kind.forwards().first());
        return passes.map(|pass| pass.model).find(|model| *model != trained);
    }
    let (p, q) = distance(analysis, e)?;
    [p.model, q.model].into_iter().find(|model| *model != trained)
}
