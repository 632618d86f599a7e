//! `prompting.json`: how a run prompts each of its models, for `rlhf chat`, the model card and later runs.
//!
//! It follows from the graph and from the first rows of the data, which may have system messages of their own, or be
//! plain text. A run stores it, because the data may be gone by the time the model is used. The folder of a saved model has
//! its own entry, so that a copy of the folder is prompted alike.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use rlhf_base::saved_files::SavedFiles;
use rlhf_base::{secrets, untrusted};
use rlhf_data::{Extent, Row};
use rlhf_lang::display::abridged;
use rlhf_lang::graph::{
    Data, Elem, ExprRef, Graph, ModelId, NodeKind, Op, RolloutId, Scope, Selection, TextOp, TextPrompts,
};
use rlhf_text::Conversation;
use rlhf_text::row::{RowCompiler, Scalar};
use serde::{Deserialize, Serialize};
use serde_json::Value as Json;

use super::saved_model::SavedModel;
use super::{RunDir, inputs};

pub(crate) const FILE: &str = "prompting.json";

/// Characters of a text in the one-line summary, and of a text pattern.
const SUMMARY_CHARS: usize = 60;
const PATTERN_CHARS: usize = 400;

const UNREAD_ROWS: &str = "the run's rows cannot be read, and may have had a system message of their own";
const MASKED: &str = "secrets and the queries of URLs in the run's prompts are left out";

/// The parts that all prompts of a model share.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Prompting {
    /// Whether prompts are plain text, without the chat template.
    pub is_plain: bool,
    /// The system messages: the program's, then that of the rows.
    pub system: Vec<String>,
    /// Whether every prompt has a system message, though not always the same. It is not recorded.
    #[serde(skip)]
    pub always_has_system: bool,
    /// Variables of the chat template, such as `enable_thinking`.
    pub template_options: BTreeMap<String, Json>,
    /// Texts that end a response.
    pub stop: Vec<String>,
    /// Whether a response ends before its stop string.
    pub excludes_stop: bool,
    /// The parts of the run's prompts that the fields above do not reproduce, each as a clause.
    pub caveats: BTreeSet<String>,
}

impl Prompting {
    /// Reads how a saved model was prompted. For a run without the record, it is derived from the stored program.
    pub fn of(model: &SavedModel) -> Option<Prompting> {
        Prompting::of_run(&RunDir::new(&model.run))?.remove(&model.declared_name())
    }

    /// Reads how the model in a folder was prompted, which may be a part of a run or a copy of one.
    pub fn of_checkpoint(folder: &Path) -> Option<Prompting> {
        let recorded = || secrets::from_sealed_json(&untrusted::read(&folder.join(FILE)).ok()?).ok();
        SavedModel::find(folder).ok().and_then(|model| Prompting::of(&model)).or_else(recorded)
    }

    /// Reads it for each model that a run has changed, by name.
    pub(crate) fn of_run(run: &RunDir) -> Option<BTreeMap<String, Prompting>> {
        run.json(FILE).ok().or_else(|| Some(Prompting::by_model(&run.graph()?, &run.program().ok()?.folder)))
    }

    /// Derives it for one model of a program, which need not be trained. `folder` is the program's.
    pub(crate) fn of_model(graph: &Graph, folder: &Path, model: ModelId) -> Option<Prompting> {
        let tasks = graph.by_task();
        let of_tasks = tasks.iter().filter_map(|task| PromptReader::new(task, folder).call(main_call(task, model)?));
        of_tasks.reduce(Prompting::shared_with)
    }

    /// Whether the rows that it follows from could be read.
    pub(crate) fn is_complete(&self) -> bool {
        !self.caveats.contains(UNREAD_ROWS)
    }

    /// Whether its texts lack parts that could be secrets.
    pub(crate) fn is_masked(&self) -> bool {
        self.caveats.contains(MASKED)
    }

    /// Whether a part, such as the "system message", differs between the prompts.
    pub(crate) fn varies_in(&self, part: &str) -> bool {
        self.caveats.contains(&varying(part))
    }

    /// The copy for the files of a saved model, which are made to be passed on. It has no secrets.
    pub(super) fn for_publication(&self) -> Prompting {
        let masked = secrets::in_strings(serde_json::json!(self), &secrets::without_credentials);
        let mut published: Prompting =
            serde_json::from_value(masked).expect("only the contents of strings have changed");
        if (&published.system, &published.stop, &published.template_options)
            != (&self.system, &self.stop, &self.template_options)
        {
            published.caveats.insert(MASKED.into());
        }
        published
    }

    /// Writes the record into the folder of a model.
    pub(super) fn write(&self, folder: &Path) -> io::Result<()> {
        SavedFiles::put(folder, FILE, &format!("{:#}\n", serde_json::json!(self)))
    }

    /// Derives it for each model that a program changes, by name. `folder` is the program's.
    pub(crate) fn by_model(graph: &Graph, folder: &Path) -> BTreeMap<String, Prompting> {
        let entry = |kind: &NodeKind| {
            let model = kind.changes()?;
            let prompted = if let NodeKind::EmaUpdate { toward, .. } = kind { *toward } else { model };
            Some((graph.model(model).name.clone(), Prompting::of_model(graph, folder, prompted)?))
        };
        graph.kinds().filter_map(entry).collect()
    }

    /// Describes it in one line.
    pub fn summary(&self) -> String {
        let short = |text: &str| abridged(&secrets::mask(text), SUMMARY_CHARS);
        let mut parts = vec![if self.is_plain { "plain text" } else { "chat template" }.to_string()];
        parts.extend(self.system.iter().map(|text| format!("system message {:?}", short(text))));
        parts.extend(self.template_options.iter().map(|(name, value)| short(&format!("{name}={value}"))));
        parts.extend(self.stop.iter().map(|text| format!("stop string {:?}", short(text))));
        self.caveats.iter().fold(parts.join(", "), |line, caveat| format!("{line}; {caveat}"))
    }

    fn of_conversation(chat: &Conversation) -> Prompting {
        let system = chat.messages.iter().take_while(|message| message.role() == "system");
        Prompting {
            is_plain: chat.plain_text().is_some(),
            always_has_system: system.clone().next().is_some(),
            system: system.map(|message| message.text().into()).collect(),
            template_options: chat.variables().map(|(name, value)| (name.clone(), value.clone())).collect(),
            ..Prompting::default()
        }
    }

    /// Keeps what two prompts have in common, and notes what differs.
    fn shared_with(mut self, other: Prompting) -> Prompting {
        if self.is_plain != other.is_plain {
            self.is_plain = false;
            self.caveats.insert("some of the run's prompts were plain text".into());
        }
        self.always_has_system &= other.always_has_system;
        if self.system != other.system {
            self.system.retain(|text| other.system.contains(text));
            self.caveats.insert(varying("system message"));
        }
        if self.stop != other.stop {
            self.stop.retain(|text| other.stop.contains(text));
            self.caveats.insert(varying("stop string"));
        }

        let names = self.template_options.keys().chain(other.template_options.keys());
        let differing = names.filter(|name| self.template_options.get(*name) != other.template_options.get(*name));
        self.caveats.extend(differing.map(|name| varying(&format!("`{name}`"))).chain(other.caveats));
        self.template_options.retain(|name, value| other.template_options.get(name) == Some(value));
        self
    }
}

fn varying(part: &str) -> String {
    format!("the run's {part} varied, and is left out")
}

/// The call whose prompts represent a model. An evaluation's comes first, since training may add hints. A model that
/// never samples is represented by the responses that it is trained on, or else by those that it scores.
fn main_call(graph: &Graph, model: ModelId) -> Option<&NodeKind> {
    let nodes = graph.dag.order().map(|id| graph.dag.node(id));
    let sampling = nodes.filter(|node| match node.kind {
        NodeKind::Generate { model: sampler, .. } => sampler == model || node.kind.other_models().contains(&model),
        _ => false,
    });

    sampling.min_by_key(|node| node.scope == Scope::Step).map(|node| &node.kind).or_else(|| {
        let trained = graph.kinds().filter(|kind| kind.changes() == Some(model)).flat_map(NodeKind::forwards);
        let scored = graph.kinds().flat_map(NodeKind::forwards).filter(|forward| forward.model == model);
        prompting_call(graph, trained.chain(scored).next()?.rollout)
    })
}

/// The call that gives a rollout its prompts.
fn prompting_call(graph: &Graph, rollout: RolloutId) -> Option<&NodeKind> {
    match graph.kinds().find(|kind| kind.rollout() == Some(rollout))? {
        NodeKind::Select { from, by, .. } if *from != rollout && !matches!(by, Selection::Prompt { .. }) => {
            prompting_call(graph, *from)
        }
        call => Some(call),
    }
}

/// Reader of the prompt expressions of a graph.
struct PromptReader<'g> {
    graph: &'g Graph,
    folder: &'g Path,
    compiler: RowCompiler<'g>,
    /// The first rows of each dataset, read on first use.
    heads: Vec<OnceCell<Vec<Row>>>,
}

impl<'g> PromptReader<'g> {
    fn new(graph: &'g Graph, folder: &'g Path) -> Self {
        PromptReader {
            graph,
            folder,
            compiler: RowCompiler::new(graph),
            heads: vec![OnceCell::new(); graph.data.len()],
        }
    }

    fn call(&self, call: &NodeKind) -> Option<Prompting> {
        let (NodeKind::Generate { prompt, chat, .. }
        | NodeKind::Answer { prompt, chat, .. }
        | NodeKind::Select { by: Selection::Prompt { prompt, chat, .. }, .. }) = *call
        else {
            return None;
        };

        let mut parts = BTreeMap::new();
        for e in self.graph.unfolded(prompt).into_iter().filter(|e| self.graph.expr(*e).ty.elem == Elem::Chat) {
            parts.insert(e, self.conversation(e, &parts));
        }
        let mut prompting = parts.remove(&prompt).unwrap_or(Prompting { is_plain: !chat, ..Prompting::default() });

        let pattern = text_pattern(self.graph, prompt);
        prompting
            .caveats
            .extend(pattern.map(|text| format!("the run wrote its rows as {text:?}, so write yours alike")));
        if let NodeKind::Generate { sampling, with, start, .. } = call {
            prompting.stop.clone_from(&sampling.stop);
            prompting.excludes_stop = sampling.excludes_stop;
            prompting
                .caveats
                .extend(with.as_ref().map(|_| "the messages and tools of the run's environment are left out".into()));
            prompting.caveats.extend(start.prefix.map(|_| "the prefix of the run's responses is left out".into()));
        }
        Some(prompting)
    }

    /// Reads an expression of the type `chat`, given the `parts` of that type that it is made of.
    fn conversation(&self, e: ExprRef, parts: &BTreeMap<ExprRef, Prompting>) -> Prompting {
        let expr = self.graph.expr(e);
        let part = |e: ExprRef| parts.get(&e).cloned().unwrap_or_default();
        match (&expr.op, &expr.args[..]) {
            (Op::OnText(TextOp::System), &[text, rest]) => {
                let mut prompting = Prompting { always_has_system: true, ..part(rest) };
                match self.constant_text(text) {
                    Some(text) => prompting.system.insert(0, text),
                    None => prompting.caveats.extend([varying("system message")]),
                }
                prompting
            }
            (Op::OnText(TextOp::Options), &[rest, options]) => {
                let mut prompting = part(rest);
                let options = self.constant_text(options).unwrap_or_default();
                prompting.template_options.append(&mut serde_json::from_str(&options).unwrap_or_default());
                prompting
            }
            (Op::Select, &[_, then, otherwise]) => part(then).shared_with(part(otherwise)),
            (Op::OnText(TextOp::Concat), &[_, chat]) if parts.contains_key(&chat) => part(chat),
            (_, &[first, ..]) => part(first),
            (_, []) => self.graph.definition(e).map_or_else(|| self.column(e), part),
        }
    }

    /// Reads a column of conversations.
    fn column(&self, e: ExprRef) -> Prompting {
        let of_rows = self.values(e).filter_map(|value| match value {
            Scalar::Chat(chat) => Some(Prompting::of_conversation(&chat)),
            _ => None,
        });
        of_rows.reduce(Prompting::shared_with).unwrap_or_else(|| {
            let form = self.compiler.compile(e).data().and_then(|data| self.graph.data[data].options.trl);
            match form {
                Some(TextPrompts::Plain) => Prompting { is_plain: true, ..Prompting::default() },
                _ => Prompting { caveats: [UNREAD_ROWS.into()].into(), ..Prompting::default() },
            }
        })
    }

    /// The value of a text, if it is the same in all rows.
    fn constant_text(&self, e: ExprRef) -> Option<String> {
        if let Op::Text(text) = &self.graph.expr(e).op {
            return Some(text.clone());
        }
        let mut values = self.values(e);
        let first = values.next()?;
        first.text().filter(|_| values.all(|value| value == first)).map(String::from)
    }

    /// The values of an expression in the first rows; none if only a run knows them.
    fn values(&self, e: ExprRef) -> impl Iterator<Item = Scalar> {
        let expr = self.compiler.compile(e);
        let rows = expr
            .data()
            .map(|data| self.heads[data].get_or_init(|| head(&self.graph.data[data], self.folder).unwrap_or_default()));
        let results = rows.into_iter().flatten().map(move |row| expr.eval(row));
        results.filter(|result| !result.is_filtered_out).filter_map(|result| result.value)
    }
}

/// The first rows of a dataset that is on this machine.
fn head(data: &Data, folder: &Path) -> Option<Vec<Row>> {
    let data = inputs::located(data, folder)?;
    Some(rlhf_data::read_files(&rlhf_data::data_files(&data, folder).ok()?, Extent::Head).ok()?.rows)
}

/// The user's text in a prompt, such as `Make {target} from {nums}.`, if it is put together from several pieces.
fn text_pattern(graph: &Graph, prompt: ExprRef) -> Option<String> {
    let mut pieces = vec![];
    let mut pending = vec![prompt];
    while let Some(e) = pending.pop().filter(|_| pieces.len() < PATTERN_CHARS) {
        let expr = graph.expr(e);
        match (&expr.op, &expr.args[..]) {
            (Op::Text(text), _) => pieces.push(secrets::mask(text)),
            (Op::Value(value), _) => {
                match graph.definition(e).filter(|_| matches!(expr.ty.elem, Elem::Text | Elem::Chat)) {
                    Some(definition) => pending.push(definition),
                    None => pieces.push(format!("{{{}}}", graph.value(*value).name)),
                }
            }
            (Op::OnText(TextOp::Concat), &[first, second]) => pending.extend([second, first]),
            (Op::OnText(TextOp::System | TextOp::Reply), &[_, inner, ..])
            | (Op::OnText(_) | Op::Restrict(_), &[inner, ..]) => pending.push(inner),
            _ => pieces.push("{…}".into()),
        }
    }
    (pieces.len() > 1).then(|| abridged(&pieces.concat(), PATTERN_CHARS))
}
