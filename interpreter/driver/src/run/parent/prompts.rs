//! A new stage or a branch prompts its model as the run before it did, unless it says otherwise.
//!
//! A part of the earlier prompts that the new ones lack is *dropped*. It is inherited through its setting, and R435 is an error
//! if that is not possible. A part that the program or its rows replace is a warning, and one that the user sets is neither.

use std::collections::BTreeSet;
use std::path::PathBuf;

use rlhf_base::secrets;
use rlhf_hub::progress::Observer;
use rlhf_lang::diag::{Code, Diagnostic};
use rlhf_lang::display::abridged;
use rlhf_lang::graph::{Graph, Init, ModelId, NodeKind, Param, name_in_mixture};
use serde_json::{Value as Json, json};

use crate::program::{self, Overrides};
use crate::run::models;
use crate::run_dir::prompting::{self, Prompting};
use crate::run_dir::saved_model::SavedModel;
use crate::{Program, RunDir, shell};

/// The settings that a run can inherit, each with the value that turns it off.
const SETTINGS: [(&str, &str); 4] = [("form", "chat"), ("system", "none"), ("thinking", "auto"), ("stop", "none")];
/// The template option that the setting `thinking` sets.
const THINKING: &str = "enable_thinking";
/// Characters of the description of one difference, and of an inherited value.
const MAX_DESCRIPTION_CHARS: usize = 400;
const MAX_VALUE_CHARS: usize = 60;

/// A model that an earlier run has trained.
struct EarlierModel<'p> {
    program: &'p Program,
    id: ModelId,
    /// Whether it is the model that the run is about, and not a teacher, a critic or a reward model.
    is_main: bool,
    prompting: Prompting,
    /// The `prompting.json` of that run.
    record: PathBuf,
}

/// One way in which the prompts differ.
struct Difference {
    /// A clause such as "the system message was …, and is none here".
    description: String,
    /// The setting that decides this part, and the name of its override, which in a mixture is one task's.
    setting: &'static str,
    param: String,
    is_dropped: bool,
    /// The value of the setting that restores a dropped part.
    value: Option<String>,
}

/// Returns the overrides that restore the dropped parts. `lower` gives the graph with these overrides added.
pub fn inherit(program: &Program, graph: &Graph, lower: impl Fn(&Overrides) -> Option<Graph>) -> Overrides {
    let mut inherited = vec![];
    let Some(model) = EarlierModel::all(program, graph).into_iter().find(|model| model.is_main) else {
        return inherited;
    };

    for difference in model.differences(graph) {
        let Some(value) = difference.value.clone() else { continue };
        // The program may lack the setting, or have prompts that it does not reach.
        inherited.push((difference.param.clone(), value));
        if lower(&inherited).is_none_or(|graph| model.differences(&graph).iter().any(|left| left.is_of(&difference))) {
            inherited.pop();
        }
    }
    inherited
}

/// Whether the value of a param may come from an earlier run.
pub fn is_inheritable(name: &str) -> bool {
    SETTINGS.iter().any(|(setting, _)| name.rsplit('.').next() == Some(setting))
}

/// The line that says what a new stage has inherited.
pub fn notice(program: &Program, graph: &Graph) -> Option<String> {
    // An override for all tasks of a mixture lacks the task's name.
    let is_given =
        |name: &str| program.params.iter().any(|(given, _)| given == name || given == graph.written_name(name));
    let is_inherited = |param: &&Param| param.overridden && is_inheritable(&param.name) && !is_given(&param.name);
    let argument = |param: &Param| {
        let value = abridged(&secrets::mask(&program::given(&param.value)), MAX_VALUE_CHARS);
        format!("{}={}", param.name, shell::quoted(&value.replace('\n', "\\n")))
    };
    let inherited = Vec::from_iter(graph.params.iter().filter(is_inherited));
    let switches = SETTINGS.iter().filter(|(setting, _)| inherited.iter().any(|param| param.name.ends_with(setting)));
    let switches = Vec::from_iter(switches.map(|(setting, off)| format!("{setting}={off}")));

    (!inherited.is_empty()).then(|| {
        let arguments = Vec::from_iter(inherited.into_iter().map(argument)).join(" ");
        format!("prompts as in the run that made the base: {arguments}; `{}` turns that off", switches.join(" "))
    })
}

/// Downloads the hub datasets of a new stage, since their rows decide what it inherits. The run reports a failure later.
pub fn fetch_rows(program: &Program, observer: &dyn Observer) {
    if let Some(mut graph) = program.compile().graph
        && EarlierModel::all(program, &graph).iter().any(|model| model.is_main)
    {
        let _ = models::datasets(&mut graph, &program.folder, observer);
    }
}

/// Reports the differences that remain after [`inherit`].
pub fn compare(program: &Program, graph: &Graph) -> Vec<Diagnostic> {
    EarlierModel::all(program, graph).iter().filter_map(|model| model.report(graph)).collect()
}

impl Difference {
    /// Whether both are about one part of one task's prompts.
    fn is_of(&self, other: &Difference) -> bool {
        self.param == other.param && (self.setting != "thinking" || self.value == other.value)
    }
}

impl<'p> EarlierModel<'p> {
    /// The models of a program whose prompting is recorded. A branch is compared with its parent, and not with its checkpoints.
    fn all(program: &'p Program, graph: &Graph) -> Vec<Self> {
        let main = ModelId(graph.models.iter().position(|model| model.optim.is_some()).unwrap_or(0) as u32);
        if let Some(run) = &program.branched_from {
            let recorded = Prompting::of_run(&RunDir::new(run));
            let prompting = recorded.and_then(|mut models| models.remove(&graph.models.get(main.0 as usize)?.name));
            let record = run.join(prompting::FILE);
            return Vec::from_iter(prompting.map(|prompting| Self {
                program,
                id: main,
                is_main: true,
                prompting,
                record,
            }));
        }

        let mut compared = BTreeSet::new();
        let mut ids = Vec::from_iter((0..graph.models.len() as u32).map(ModelId));
        ids.sort_by_key(|id| *id != main);
        let earlier = |id: ModelId| {
            let model = graph.model(id);
            let name =
                model.kind.checkpoint().filter(|name| model.init == Init::Checkpoint && compared.insert(*name))?;
            let folder = &program.folder;
            let checkpoint = rlhf_hub::adapter(name, folder).or_else(|| rlhf_hub::local_config(name, folder))?;
            let prompting = Prompting::of_checkpoint(&checkpoint)?;
            let record = SavedModel::find(&checkpoint).map_or(checkpoint, |model| model.run).join(prompting::FILE);
            Some(Self { program, id, is_main: id == main, prompting, record })
        };
        ids.into_iter().filter_map(earlier).collect()
    }

    /// The differences in each task, without those that the user has asked for.
    fn differences(&self, graph: &Graph) -> Vec<Difference> {
        let mut found = vec![];
        for (index, task) in graph.by_task().iter().enumerate() {
            let Some(now) = Prompting::of_model(task, &self.program.folder, self.id) else { continue };
            let samples =
                task.kinds().any(|kind| matches!(kind, NodeKind::Generate { model, .. } if *model == self.id));
            for mut difference in differences(&self.prompting, &now) {
                if let Some(task) = graph.mixed_tasks().get(index) {
                    difference.param = name_in_mixture(&task.name, difference.setting);
                }
                let wants_plain = now.is_plain && difference.setting != "stop" && self.is_given("form");
                let is_given = wants_plain || self.is_given(difference.setting) || self.is_given(&difference.param);
                // A template that the user has named is meant to be used.
                let wants_chat = difference.setting == "form" && self.is_given("template");
                // Rows that cannot be read yet are taken to have no prompting of their own.
                let is_known = now.is_complete() || difference.value.is_some();
                if is_known && !(self.is_main && (is_given || wants_chat)) && (samples || difference.setting != "stop")
                {
                    found.push(difference);
                }
            }
        }
        found
    }

    fn is_given(&self, name: &str) -> bool {
        self.program.params.iter().any(|(given, _)| given == name)
    }

    fn report(&self, graph: &Graph) -> Option<Diagnostic> {
        let model = graph.model(self.id);
        let span = model.kind.checkpoint_at().map_or(model.span, |(_, span)| span);
        let record = self.record.display();
        let message = |differences: &[Difference]| {
            let clauses = differences.iter().map(|found| abridged(&found.description, MAX_DESCRIPTION_CHARS));
            let clauses = Vec::from_iter(BTreeSet::from_iter(clauses)).join("; ");
            format!("`{}` is prompted differently than in the run that trained it: {clauses}", model.name)
        };

        let (dropped, replaced): (Vec<_>, Vec<_>) =
            self.differences(graph).into_iter().partition(|found| self.is_main && found.is_dropped);
        if dropped.is_empty() {
            let help = format!("to prompt it as before, change the settings, the program or its rows; see {record}");
            return (!replaced.is_empty())
                .then(|| Diagnostic::warning(Code::PromptedUnlikeBase, span, message(&replaced)).help(help));
        }

        let switch = |found: &Difference| {
            let (name, off) = SETTINGS.iter().find(|(name, _)| *name == found.setting)?;
            let is_setting = |param: &Param| param.name == *name && param.span.file != model.span.file;
            (self.program.is_shipped() || graph.params.iter().any(is_setting)).then(|| format!("{name}={off}"))
        };
        let consent = match dropped.iter().map(switch).collect::<Option<BTreeSet<_>>>() {
            Some(switches) => format!("give `{}`", Vec::from_iter(switches).join(" ")),
            None => "write `// allow(R435): REASON` above the model".into(),
        };
        let help = format!(
            "no setting restores that here. Add it to the program's prompts or to the rows, as {record} has it; to do without it, {consent}"
        );
        Some(Diagnostic::error(Code::PromptedUnlikeBase, span, message(&dropped)).help(help))
    }
}

fn differences(earlier: &Prompting, now: &Prompting) -> Vec<Difference> {
    let mut found = vec![];
    let mut add = |setting: &'static str, part: &str, [before, after]: [String; 2], is_dropped, value| {
        if before != after {
            let description = format!("{part} was {before}, and is {after} here");
            found.push(Difference { description, setting, param: setting.into(), is_dropped, value });
        }
    };

    // A model that has learnt to end at a stop string may not end by itself. A new stop string does no harm.
    if earlier.stop.iter().any(|stop| !now.stop.contains(stop)) {
        let is_dropped = now.stop.is_empty();
        let value = is_dropped.then(|| json!(earlier.stop).to_string());
        add("stop", "the stop string", [&earlier.stop, &now.stop].map(|texts| listed(texts)), is_dropped, value);
    }

    // Prompts that are messages keep their form, so the form never counts as dropped.
    if earlier.is_plain || now.is_plain {
        let form = |prompting: &Prompting| String::from(if prompting.is_plain { "plain" } else { "chat" });
        let is_bare = !now.always_has_system && now.template_options.is_empty();
        let value = (earlier.is_plain && is_bare).then(|| form(earlier));
        add("form", "the form of the prompts", [earlier, now].map(form), false, value);
    }
    // Plain text has neither a system message nor template options, and cannot take them.
    if earlier.is_plain {
        return found;
    }

    // The setting's message precedes that of the rows. Among rows of which only some have one, it would double these.
    let is_dropped = !earlier.system.is_empty() && !now.always_has_system;
    let value = match earlier.system.strip_suffix(&now.system[..]) {
        Some([text]) if earlier.is_masked() || secrets::is_sealed(text) => None,
        Some([text]) if !now.is_plain && !now.varies_in("system message") => Some(text.clone()),
        _ => None,
    };
    add("system", "the system message", [&earlier.system, &now.system].map(|texts| listed(texts)), is_dropped, value);

    for name in BTreeSet::from_iter(earlier.template_options.keys().chain(now.template_options.keys())) {
        let part = format!("`{name}`");
        let option = |prompting: &Prompting| prompting.template_options.get(name).map(Json::to_string);
        // Tools belong to the rows that call them.
        let is_dropped = option(now).is_none() && !now.varies_in(&part) && name != "tools";
        let value = option(earlier).filter(|_| is_dropped && !now.is_plain && name == THINKING);
        add("thinking", &part, [earlier, now].map(|side| option(side).unwrap_or("not set".into())), is_dropped, value);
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
