//! The token at which a reward model is read, which follows from how its checkpoint was trained.

use std::path::Path;

use rlhf_checkpoint::files;
use rlhf_graph::{Forward, Init, ModelId, ModelKind, NodeKind};
use rlhf_plan::job::Job;
use rlhf_text::scoring::reads_text;
use serde::{Deserialize, Serialize};
use serde_json::{Value as Json, json};

use super::{Setup, adapter, origin};
use crate::fault::{Fault, Result};
use crate::model::{Config, HeadKind};

/// The key of a [`ScorePosition`] in a saved model.
const KEY: &str = "rlhf_score_at";

/// The rule of a model that rlhf saved before it recorded the position.
const EARLIER_RELEASE: ScoreRule = ScoreRule { position: ScorePosition::EndToken, is_assumed: true, padding: None };

/// The end of a reward model's input.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ScorePosition {
    /// The last token of the rendered conversation, as in TRL.
    #[default]
    LastToken,
    /// The response's end token, where releases up to 0.3 trained on texts.
    EndToken,
}

/// The way in which a reward model reads a conversation.
#[derive(Clone, Copy, Debug, Default)]
pub struct ScoreRule {
    pub position: ScorePosition,
    /// Whether an earlier release saved the model, without a record of its position.
    pub is_assumed: bool,
    /// The token that transformers skips at the end of the input. Many classifiers pad with their end token.
    pub padding: Option<u32>,
}

impl ScorePosition {
    /// The file that records the position for an adapter.
    pub const ADAPTER_FILE: &str = "tokenizer_config.json";

    /// The key and value that record the position in `config.json`.
    pub fn entry(self) -> (String, Json) {
        (KEY.into(), json!(self))
    }
}

impl Setup<'_> {
    /// The rule of a model with a scalar head; none in a run that an earlier release began.
    pub fn score_rule(&self, model: ModelId) -> Option<ScoreRule> {
        self.score_rules[model.0 as usize]
    }

    /// The rule of a call whose model tokenizes the conversation itself.
    pub fn rendering_rule(&self, forward: &Forward) -> Option<ScoreRule> {
        let rule = self.score_rule(forward.model)?;
        reads_text(self.graph, forward).then_some(rule)
    }

    /// Warns of reward models that may have been trained at either position.
    pub fn warn_of_assumed_positions(&self) {
        for forward in self.graph.kinds().flat_map(NodeKind::forwards) {
            if !self.rendering_rule(forward).is_some_and(|rule| rule.is_assumed) {
                continue;
            }
            let id = origin(self.graph, forward.model);
            let model = self.graph.model(id);
            let file = adapter(self.job, id).map_or(files::CONFIG, |_| ScorePosition::ADAPTER_FILE);
            let message =
                format!("`{}` was saved by rlhf 0.3 or earlier, so it scores a text at its end token", model.name);
            let help = format!(
                "if it was trained on messages, add `\"{KEY}\": \"last_token\"` to its {file}; if on texts, `\"end_token\"`"
            );
            self.warn_once(Fault::new(message).at(model.span).help(help));
        }
    }
}

/// The rule of each model that has one.
pub(super) fn by_model(job: &Job, configs: &[Config]) -> Result<Vec<Option<ScoreRule>>> {
    let graph = &job.graph;
    let of_model = |(id, config): (ModelId, &Config)| {
        let has_rule = job.renders_for_scores && matches!(graph.head(id), ModelKind::Scalar { .. });
        let rule = has_rule.then(|| read_rule(job, origin(graph, id), config));
        rule.transpose().map_err(|fault| fault.at(graph.model(id).span))
    };
    (0..).map(ModelId).zip(configs).map(of_model).collect()
}

/// Finds the rule of a model from the files of its checkpoint or adapter.
///
/// A position that is recorded under [`KEY`] decides. Without one, the model was saved either by rlhf 0.3 or earlier,
/// or by another library. Details of the JSON files tell the two apart.
fn read_rule(job: &Job, model: ModelId, config: &Config) -> Result<ScoreRule> {
    if job.graph.model(model).init == Init::Random {
        return Ok(ScoreRule::default());
    }

    if let Some(dir) = adapter(job, model) {
        let (settings, _) = read_json(&dir.join(files::ADAPTER_CONFIG));
        if settings["task_type"] == "SEQ_CLS" {
            // PEFT writes all fields of its configuration, and rlhf only those that it needs.
            let is_from_peft = settings.get("layers_to_transform").is_some();
            let unrecorded = if is_from_peft { ScoreRule::default() } else { EARLIER_RELEASE };
            let (entries, _) = read_json(&dir.join(ScorePosition::ADAPTER_FILE));
            return Ok(recorded_rule(&entries)?.unwrap_or(unrecorded));
        }
    }
    if config.head != HeadKind::Scalar {
        return Ok(ScoreRule::default());
    }

    let (entries, text) = read_json(&Path::new(&job.checkpoints[model.0 as usize]).join(files::CONFIG));
    if let Some(rule) = recorded_rule(&entries)? {
        return Ok(rule);
    }
    // rlhf writes both names of the dtype. transformers may keep both too, but ends the file with a line break.
    if entries["dtype"].is_string() && entries["torch_dtype"].is_string() && !text.ends_with('\n') {
        return Ok(EARLIER_RELEASE);
    }

    // transformers skips padding tokens at the end of the input, so a model that is only read skips them too. A model
    // that this run trains skips nothing: it is saved with a padding token that differs from its end tokens, so
    // transformers will read it at the last token as well.
    let padding = if job.graph.is_written_as_trained(model) { None } else { entries["pad_token_id"].as_u64() };
    Ok(ScoreRule { padding: padding.and_then(|id| id.try_into().ok()), ..ScoreRule::default() })
}

fn recorded_rule(entries: &Json) -> Result<Option<ScoreRule>> {
    let Some(value) = entries.get(KEY) else { return Ok(None) };
    let position = ScorePosition::deserialize(value).map_err(|_| {
        Fault::new(format!("the checkpoint's `{KEY}` is {value}")).help("write \"last_token\" or \"end_token\"")
    })?;
    Ok(Some(ScoreRule { position, ..ScoreRule::default() }))
}

/// A file's value and its text. Loading the model reports a file that is needed and unreadable.
fn read_json(path: &Path) -> (Json, String) {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    (serde_json::from_str(&text).unwrap_or_default(), text)
}
