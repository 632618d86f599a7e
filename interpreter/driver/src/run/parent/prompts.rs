//! R435: a run prompts a model differently from the run that has trained it.

use std::collections::BTreeSet;
use std::path::Path;

use rlhf_base::{secrets, untrusted};
use rlhf_lang::diag::{Code, Diagnostic};
use rlhf_lang::display::abridged;
use rlhf_lang::graph::{Graph, Init, ModelId, NodeKind};
use serde_json::{Value as Json, json};

use crate::run_dir::prompting::{self, Prompting};
use crate::run_dir::saved_model::SavedModel;
use crate::{RunDir, shell};

/// The template option that the setting `thinking` sets.
const THINKING: &str = "enable_thinking";
/// Characters of the description of one difference.
const MAX_DESCRIPTION_CHARS: usize = 400;
/// Characters of a value that the help spells out at most. A longer one would be wrapped, and could not be copied.
const MAX_SETTING_CHARS: usize = 50;

/// One way in which the prompts differ.
struct Difference {
    /// A clause such as "the system message was …, and is none here".
    description: String,
    /// The name and the value of the setting that restores the earlier prompts.
    setting: Option<(&'static str, String)>,
}

/// Compares the prompts of each model with the record in its checkpoint, if a run has saved that. `folder` is the program's.
pub fn compare_with_checkpoints(graph: &Graph, folder: &Path) -> Vec<Diagnostic> {
    let mut warnings = vec![];
    let mut compared = vec![];
    for (id, model) in (0..).map(ModelId).zip(&graph.models).filter(|(_, model)| model.init == Init::Checkpoint) {
        let Some(name) = model.kind.checkpoint().filter(|name| !compared.contains(name)) else { continue };
        let Some(checkpoint) = rlhf_hub::adapter(name, folder).or_else(|| rlhf_hub::local_config(name, folder)) else {
            continue;
        };
        let Some(earlier) = Prompting::of_checkpoint(&checkpoint) else { continue };
        compared.push(name);

        let mut differences = differences(graph, folder, id, &earlier);
        let saved_template = untrusted::read(&checkpoint.join("chat_template.jinja")).ok();
        if rlhf_check::read_template(model, folder).ok().flatten().is_some_and(|given| saved_template != Some(given)) {
            let description = "it had the chat template that is saved with it, which `template=` replaces here".into();
            differences.push(Difference { description, setting: Some(("template", String::new())) });
        }
        let of_run = SavedModel::find(&checkpoint).map(|model| model.run);
        let record = of_run.unwrap_or(checkpoint).join(prompting::FILE);
        warnings.extend(warning(graph, id, &format!("the run that made `{name}`"), &record, differences));
    }
    warnings
}

/// Compares the prompts of the first trained model of a branch with those of its `parent`.
pub fn compare_with_run(graph: &Graph, folder: &Path, parent: &RunDir) -> Vec<Diagnostic> {
    let recorded = Prompting::of_run(parent).unwrap_or_default();
    let origin = format!("`{}`", parent.path().display());
    let mut models = (0..).map(ModelId).zip(&graph.models).filter(|(_, model)| model.optim.is_some());
    let Some((id, earlier)) = models.find_map(|(id, model)| Some((id, recorded.get(&model.name)?))) else {
        return vec![];
    };

    // The model's checkpoint is not the cause, so nothing is underlined.
    let found =
        warning(graph, id, &origin, &parent.path().join(prompting::FILE), differences(graph, folder, id, earlier));
    Vec::from_iter(found.map(|warning| Diagnostic { labels: vec![], ..warning }))
}

fn differences(graph: &Graph, folder: &Path, id: ModelId, earlier: &Prompting) -> Vec<Difference> {
    let Some(now) = Prompting::of_model(graph, folder, id).filter(Prompting::is_complete) else { return vec![] };
    let mut found = vec![];
    let mut add = |part: &str, [before, after]: [String; 2], setting| {
        if before != after {
            found.push(Difference { description: format!("{part} was {before}, and is {after} here"), setting });
        }
    };

    let form = |prompting: &Prompting| String::from(if prompting.is_plain { "plain" } else { "chat" });
    add("the form of the prompts", [earlier, &now].map(form), Some(("form", form(earlier))));

    let system = match &earlier.system[..] {
        [] => Some("none".into()),
        [only] => Some(only.clone()),
        _ => None,
    };
    add(
        "the system message",
        [&earlier.system, &now.system].map(|texts| listed(texts)),
        system.map(|text| ("system", text)),
    );

    let options = BTreeSet::from_iter(earlier.template_options.keys().chain(now.template_options.keys()));
    for name in options {
        let value = |prompting: &Prompting| prompting.template_options.get(name).map(Json::to_string);
        let setting = (name == THINKING).then(|| ("thinking", value(earlier).unwrap_or("auto".into())));
        add(&format!("`{name}`"), [earlier, &now].map(|side| value(side).unwrap_or("not set".into())), setting);
    }

    // A model that has learnt to end at a stop string may not end by itself. A new stop string does no harm.
    let samples = graph.kinds().any(|kind| matches!(kind, NodeKind::Generate { model, .. } if *model == id));
    if samples && earlier.stop.iter().any(|stop| !now.stop.contains(stop)) {
        add(
            "the stop string",
            [&earlier.stop, &now.stop].map(|texts| listed(texts)),
            Some(("stop", json!(earlier.stop).to_string())),
        );
    }
    found
}

/// Quotes texts on one line.
fn listed(texts: &[String]) -> String {
    match texts {
        [] => "none".into(),
        _ => Vec::from_iter(texts.iter().map(|text| format!("{:?}", secrets::mask(text)))).join(" and "),
    }
}

/// `origin` names the run that has prompted the model before, and `record` is its `prompting.json`.
fn warning(
    graph: &Graph,
    id: ModelId,
    origin: &str,
    record: &Path,
    differences: Vec<Difference>,
) -> Option<Diagnostic> {
    let model = graph.model(id);
    let descriptions =
        Vec::from_iter(differences.iter().map(|found| abridged(&found.description, MAX_DESCRIPTION_CHARS)));
    if descriptions.is_empty() {
        return None;
    }
    let message = format!("`{}` is prompted differently than in {origin}: {}", model.name, descriptions.join("; "));

    let argument = |difference: &Difference| {
        let (name, value) =
            difference.setting.as_ref().filter(|(name, _)| graph.params.iter().any(|param| param.name == *name))?;
        Some(if value.len() > MAX_SETTING_CHARS || value.contains(char::is_control) {
            format!("`{name}=` with the text in {}", record.display())
        } else {
            format!("`{name}={}`", shell::quoted(&secrets::mask(value)))
        })
    };
    let help = match differences.iter().map(argument).collect::<Option<Vec<_>>>() {
        Some(arguments) => format!("to prompt it as before, give\n{}", arguments.join("\n")),
        None => format!(
            "to prompt it as before, change the program or its rows; {} says how it was prompted",
            record.display()
        ),
    };
    let span = model.kind.checkpoint_at().map_or(model.span, |(_, span)| span);
    Some(Diagnostic::warning(Code::PromptedUnlikeBase, span, message).help(help))
}
