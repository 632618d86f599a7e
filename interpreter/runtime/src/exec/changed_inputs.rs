//! Compares the inputs of a resumed run with those that it had: data, reward code and weights.

use std::collections::BTreeMap;
use std::path::Path;

use rlhf_lang::graph::{Init, ModelId, ModelKind};

use super::context::Context;
use crate::fault::{Fault, Result};
use crate::model::fingerprint;

impl Context<'_> {
    /// The fingerprint of each checkpoint that a resumed run reads weights from, by the name of its model.
    pub fn fingerprints(&self) -> Result<BTreeMap<String, u32>> {
        let graph = &self.job.graph;
        let mut found = BTreeMap::new();
        for mut id in (0..graph.models.len() as u32)
            .map(ModelId)
            .filter(|id| !self.is_stored_whole(*id))
        {
            while let ModelKind::Frozen(origin) = graph.model(id).kind {
                id = origin;
            }
            let (declared, index) = (graph.model(id), id.0 as usize);
            if declared.init == Init::Checkpoint && !found.contains_key(&declared.name) {
                let adapter = self
                    .job
                    .adapters
                    .get(index)
                    .and_then(Option::as_deref)
                    .map(Path::new);
                let own = fingerprint(Path::new(&self.job.checkpoints[index]), adapter);
                found.insert(declared.name.clone(), own.map_err(|f| f.at(declared.span))?);
            }
        }
        Ok(found)
    }

    /// Warns of other rows and of other reward code, and refuses other weights unless the job allows them.
    pub fn compare_inputs(&mut self) -> Result<()> {
        let graph = &self.job.graph;
        let has_changed =
            |now: &BTreeMap<String, u32>, before: &BTreeMap<String, u32>, name: &str| {
                now.get(name)
                    .zip(before.get(name))
                    .is_some_and(|(now, before)| now != before)
            };
        let tables = graph
            .data
            .iter()
            .zip(&self.tables)
            .zip(&self.beginning.data);
        let changed: Vec<_> = tables
            .filter(|((_, table), before)| table.checksum() != **before)
            .map(|((data, _), _)| data)
            .collect();
        for data in changed {
            let message = format!("`{}` has changed since the run read it", data.path);
            self.warn(Fault::new(message).at(data.path_span).help(
                "the run resumes with the rows as they are now; its numbers are not those of a run that never ended",
            ));
        }
        for reward in &graph.rewards {
            if has_changed(&self.scripts, &self.beginning.scripts, &reward.name) {
                let message = format!(
                    "the Python file of `{}` has changed since the run read it",
                    reward.name
                );
                self.warn(Fault::new(message).at(reward.span).help(
                    "the run resumes with the code as it is now, so its rewards may mean something else from here on",
                ));
            }
        }
        for (model, dir) in graph.models.iter().zip(&self.job.checkpoints) {
            if !has_changed(&self.weights, &self.beginning.weights, &model.name) {
                continue;
            }
            let fault = Fault::new(format!(
                "the weights of `{}` in `{dir}` have changed since the run read them",
                model.name
            ))
            .at(model.span);
            if !self.job.allows_other_weights {
                return Err(fault.help(
                    "put the earlier weights back, or resume with these by `--allow-other-weights`",
                ));
            }
            self.warn(fault.help("the run resumes with the weights as they are now"));
        }
        Ok(())
    }
}
