//! The definition of an evaluation's metric, apart from the model that it evaluates. Runs are compared only if theirs agree.
//!
//! The prompt, the token limit and the sampling options belong to what is evaluated, since users compare those on purpose. The
//! names of datasets, rewards and models do not count, and neither do the paths of files whose checksums are known.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use rlhf_base::secrets::without_credentials;
use rlhf_lang::graph::{
    AxisId, AxisSize, ExprRef, Graph, ModelId, NodeKind, Reward, RewardId, RewardSource, RolloutId,
};
use rlhf_reports::{Input, InputKind, Measure, Scorer};

use super::digest::Upstream;
use crate::run_dir::inputs;

/// A program with the files that its run has read, as the source of measures.
pub struct Measures<'a> {
    graph: &'a Graph,
    upstream: Upstream<'a>,
    inputs: &'a BTreeSet<Input>,
    /// The checksums of the code of each reward, by its name.
    code: BTreeMap<String, BTreeSet<&'a str>>,
}

impl<'a> Measures<'a> {
    /// `folder` is the program's.
    pub fn new(graph: &'a Graph, folder: &Path, inputs: &'a BTreeSet<Input>) -> Measures<'a> {
        let mut code = BTreeMap::<_, BTreeSet<_>>::new();
        for input in inputs.iter().filter(|input| input.kind == InputKind::Code) {
            for reader in super::readers(graph, folder, &[input]) {
                code.entry(reader).or_default().insert(input.sha256.as_str());
            }
        }
        Measures { graph, upstream: Upstream::new(graph, BTreeSet::new()), inputs, code }
    }

    /// The measure of the evaluation's metric with this name.
    pub fn of(&self, name: &str) -> Option<Measure> {
        let graph = self.graph;
        let metric = graph.evals.iter().flat_map(|eval| &eval.metrics).find(|metric| metric.name == name)?;

        let mut measure = Measure::default();
        let formula = self.upstream.digest_with(&metric.expr, |kind, id| match kind {
            "AxisId" => matches!(graph.axis(AxisId(id)).size, AxisSize::Ragged(_)).then(|| "ragged".into()),
            "DataId" => {
                let path = inputs::data_name(&graph.data[id as usize]);
                measure.data.extend(self.checksum(InputKind::Data, &path).map(String::from));
                Some(String::new())
            }
            "ExprRef" => self.is_prompt(ExprRef(id)).then(|| "prompt".into()),
            "ModelId" => {
                let scorer = self.fixed_model(ModelId(id));
                let description = if scorer.is_some() { "fixed" } else { "evaluated" };
                measure.scorers.extend(scorer);
                Some(description.into())
            }
            "RewardId" => {
                measure.scorers.push(self.reward(RewardId(id)));
                Some(String::new())
            }
            "RolloutId" => self.rollout(RolloutId(id), &mut measure.sampling),
            _ => None,
        });
        Some(Measure { formula, ..measure })
    }

    fn is_prompt(&self, expr: ExprRef) -> bool {
        self.graph.kinds().any(|kind| matches!(kind, NodeKind::Generate { prompt, .. } if *prompt == expr))
    }

    /// Describes responses without the model that makes them. The options of sampled ones are added to `options`.
    fn rollout(&self, id: RolloutId, options: &mut Vec<String>) -> Option<String> {
        let rollout = self.graph.rollout(id);
        match self.graph.kinds().find(|kind| kind.rollout() == Some(id))? {
            NodeKind::Generate { sampling, with, cases, .. } => {
                let of_cases = Vec::from_iter(cases.iter().map(|case| (&case.sampling, case.max_tokens)));
                options.push(format!("{:?}", (sampling, &self.graph.axis(rollout.tokens).size, of_cases)));
                let environments = Vec::from_iter(cases.iter().map(|case| &case.with));
                Some(format!("{:?}", (rollout.rows, rollout.group, with, environments)))
            }
            NodeKind::Answer { text, .. } => Some(format!("{:?}", (rollout.rows, text))),
            _ => None,
        }
    }

    /// A model that judges, such as a reward model, a teacher or a reference. It is none for one that the program trains.
    fn fixed_model(&self, id: ModelId) -> Option<Scorer> {
        if self.graph.is_written_as_trained(id) {
            return None;
        }
        let checkpoint = self.graph.head(id).checkpoint().unwrap_or_default();
        let weights = self.checksum(InputKind::Weights, checkpoint).unwrap_or(checkpoint);
        Some(Scorer { name: shown(checkpoint), digest: self.upstream.digest(&weights) })
    }

    /// A reward or an environment, without the options that only say what happens if it fails.
    fn reward(&self, id: RewardId) -> Scorer {
        let reward = &self.graph.rewards[id.0 as usize];
        let code = self.code.get(&reward.name);
        let (name, source) = match &reward.source {
            RewardSource::Python { file, function, .. } => {
                let module = Some(file).filter(|file| code.is_none() || !file.ends_with(".py"));
                (format!("{file}:{function}"), format!("{:?}", (module, function)))
            }
            // A judge's server may move, and still be the same model.
            RewardSource::Http { judge: Some(judge), .. } => (judge.model.clone(), format!("{judge:?}")),
            RewardSource::Http { url, .. } => (url.clone(), without_credentials(url)),
            RewardSource::Command { command, .. } => (command.clone(), command.clone()),
        };

        let Reward { params, result, turns, options, .. } = reward;
        let mut options = options.clone();
        options.unscored = false;
        options.fails_as_worst = false;
        Scorer { name: shown(&name), digest: self.upstream.digest(&(source, code, params, result, turns, options)) }
    }

    fn checksum(&self, kind: InputKind, path: &str) -> Option<&'a str> {
        let input = self.inputs.iter().find(|input| input.kind == kind && input.path == path)?;
        Some(&input.sha256)
    }
}

/// A source without credentials, and without the folders of an absolute path.
fn shown(source: &str) -> String {
    without_credentials(&if source.starts_with('/') { rlhf_reports::short_name(source) } else { source.into() })
}
