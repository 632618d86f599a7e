//! R420: one line per checkpoint that names what the run does not use of it, and what it does not find there.
//!
//! The line consists of *clauses*, such as "unused tensors `a`, `b`, `c` and 5 more". It is a warning if any clause is
//! unexpected, and a note otherwise.

use std::collections::HashSet;
use std::path::Path;

use rlhf_checkpoint::files;
use rlhf_checkpoint::generation::SavedSettings;
use rlhf_checkpoint::vision::processor::Processor;
use rlhf_graph::diag::Code;
use rlhf_graph::{Init, ModelId};
use rlhf_plan::job::Event;

use super::{Setup, adapter, json_object, text_folder};
use crate::events;
use crate::fault::{Fault, Result};
use crate::model::{Checkpoint, HeadKind};

/// The maximum number of names that a clause lists. Settings are few, and each matters; tensors are many and alike.
const SHOWN_SETTINGS: usize = 24;
const SHOWN_TENSORS: usize = 3;

/// The dropout rates of `config.json` and `adapter_config.json`. No pass applies them.
const DROPOUT_KEYS: [&str; 7] = [
    "attention_dropout",
    "hidden_dropout",
    "residual_dropout",
    "attn_pdrop",
    "embd_pdrop",
    "resid_pdrop",
    "lora_dropout",
];

/// The clauses of a checkpoint's line.
struct Clauses {
    /// Clauses by which the model may differ from the one that its author ran.
    unexpected: Vec<String>,
    /// Clauses that are usual for published models.
    usual: Vec<String>,
}

impl Setup<'_> {
    /// Reports the unused parts of all checkpoints. Only rank 0 reads anything.
    pub fn review_checkpoints(&self) {
        if self.rank != 0 {
            return;
        }

        let mut shown = HashSet::new();
        for id in (0..self.graph.models.len() as u32).map(ModelId) {
            // A checkpoint that cannot be read fails on all ranks when it is loaded, with the better message.
            self.review(id, &mut shown).unwrap_or_default().into_iter().for_each(events::emit);
        }
    }

    /// The message about a model, without the clauses that were `shown` for its checkpoint already.
    fn review(&self, id: ModelId, shown: &mut HashSet<(String, String)>) -> Result<Option<Event>> {
        let declared = self.graph.model(id);
        let Some((name, span)) = declared.kind.checkpoint_at().filter(|_| declared.init == Init::Checkpoint) else {
            return Ok(None);
        };
        let checkpoint = Checkpoint::open(Path::new(&self.job.checkpoints[id.0 as usize]), adapter(self.job, id))?;

        let Clauses { mut unexpected, mut usual } = self.clauses(id, &checkpoint)?;
        for clauses in [&mut unexpected, &mut usual] {
            clauses.retain(|clause| shown.insert((name.into(), clause.clone())));
        }
        let text = format!("`{name}`: {}", [&unexpected[..], &usual[..]].concat().join("; "));

        if unexpected.is_empty() {
            return Ok((!usual.is_empty()).then_some(Event::Note { text }));
        }
        let help =
            "the model may differ from the one that its author ran; `rlhf explain R420` has the remedy for each kind";
        Ok(Some(Fault::code(Code::UnusedCheckpointPart, text).at(span).help(help).warning()))
    }

    /// The dropout that the files of a trained model ask for, as `key: rate`.
    fn unused_dropout(&self, id: ModelId, dir: &Path) -> Result<Vec<String>> {
        if !self.graph.changes(id) {
            return Ok(vec![]);
        }

        let mut settings = json_object(&dir.join(files::CONFIG))?;
        if let Some(serde_json::Value::Object(decoder)) = settings.remove("text_config") {
            settings.extend(decoder);
        }
        if let Some(adapter) = adapter(self.job, id)
            && self.graph.model(id).lora.is_some()
        {
            settings.extend(json_object(&adapter.join(files::ADAPTER_CONFIG))?);
        }

        let rates = DROPOUT_KEYS.into_iter().filter_map(|key| Some((key, settings.get(key)?.as_f64()?)));
        Ok(rates.filter(|(_, rate)| *rate > 0.0).map(|(key, rate)| format!("{key}: {rate}")).collect())
    }

    fn clauses(&self, id: ModelId, checkpoint: &Checkpoint) -> Result<Clauses> {
        let dir = Path::new(&self.job.checkpoints[id.0 as usize]);
        let text_folder = text_folder(self.job, id);
        let leftovers = checkpoint.leftovers()?;

        let mut tensors = leftovers.value_head;
        let mut processor = vec![];
        if let Ok(tower) = &self.config(id).tower
            && self.reads_images(id)
        {
            tensors.extend(leftovers.tower);
            processor = Processor::load_with_unread(&[text_folder, dir], tower).map_or(vec![], |(_, unread)| unread);
        }

        // A model that only scores has no use for generation settings, and passes none on.
        let decoding = self.decoding(id);
        let mut generation = vec![];
        if self.model_shape(id).head == HeadKind::Language && (self.graph.changes(id) || decoding.max_tokens > 0) {
            let source = json_object(&files::generation_folder(dir, text_folder).join(files::GENERATION))?;
            generation = SavedSettings::new(&source, &json_object(&dir.join(files::CONFIG))?, &decoding).unused;
        }

        let unexpected = [
            clause("no adapter weights for", &leftovers.unfilled, SHOWN_TENSORS),
            clause("unused tensors", &tensors, SHOWN_TENSORS),
            clause("unused adapter tensors", &leftovers.adapter_tensors, SHOWN_TENSORS),
            clause("unused files", &leftovers.files, SHOWN_TENSORS),
            clause("unused adapter settings", &leftovers.adapter_settings, SHOWN_SETTINGS),
            clause("unused processor settings", &processor, SHOWN_SETTINGS),
        ];
        let usual = [
            clause("trained without", &self.unused_dropout(id, dir)?, SHOWN_SETTINGS),
            clause("unused generation settings", &generation, SHOWN_SETTINGS),
            clause("unused multi-token prediction tensors", &leftovers.multi_token_prediction, 1),
        ];
        Ok(Clauses {
            unexpected: unexpected.into_iter().flatten().collect(),
            usual: usual.into_iter().flatten().collect(),
        })
    }
}

/// A kind with its first names, if there are any.
fn clause(kind: &str, names: &[String], limit: usize) -> Option<String> {
    let listed = Vec::from_iter(names.iter().take(limit).map(|name| format!("`{name}`"))).join(", ");
    match names.len() {
        0 => None,
        count if count <= limit => Some(format!("{kind} {listed}")),
        count => Some(format!("{kind} {listed} and {} more", count - limit)),
    }
}
