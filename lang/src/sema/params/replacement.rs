//! `name=value` for a `data`, `reward` or `env` item: the value replaces the item's source.
//!
//! A replacement is recorded as a param, so runs store, compare and sweep it like any other.

use crate::ast::{Arg, ExprKind, Item, ItemKind, Name};
use crate::diag::{Code, Diagnostic};
use crate::graph::{Const, Data, DataFormat, ExprRef, NO_DATA, Reward, RewardSource, listed_paths};
use crate::sema::exprs::args::required;
use crate::sema::task::measure::MEASURE;
use crate::sema::{PROGRAM, Sema};
use crate::source::Span;

/// The name and the keyword of an item whose source can be replaced.
pub fn replaceable(item: &Item) -> Option<(&Name, &'static str)> {
    match &item.kind {
        ItemKind::Data(data) if !data.is_pool() => Some((&data.name, "data")),
        ItemKind::Reward(reward) => Some((&reward.name, if reward.result.is_some() { "reward" } else { "env" })),
        _ => None,
    }
}

/// An item whose source a run can replace.
#[derive(Clone, Debug)]
pub struct Replaceable {
    /// The name on the command line.
    pub name: Name,
    /// `data`, `reward` or `env`.
    pub keyword: &'static str,
    /// The columns that a dataset must have.
    pub columns: Vec<String>,
}

impl Sema<'_> {
    /// The replaceable items of the program and of its task.
    pub(crate) fn replaceable_sources(&self) -> Vec<Replaceable> {
        let mut sources = vec![];
        for item in self.written_files().iter().flat_map(|file| &file.items) {
            let Some((name, keyword)) = replaceable(item) else { continue };
            let columns = if let ItemKind::Data(data) = &item.kind { &data.columns[..] } else { &[] };
            let columns =
                columns.iter().map(|column| column.from.as_ref().map_or(&column.name.text, |(source, _)| source));
            let name = Name { text: self.override_name(&name.text).into(), span: name.span };
            sources.push(Replaceable { name, keyword, columns: columns.cloned().collect() });
        }

        // The training rows, `held`, `score` and `measure` can be replaced even if the task does not declare them under these names.
        if let Some(task) = &self.task {
            let has_score = self.modules.item("score", PROGRAM).is_some() || self.task_definition("score").is_some();
            let shared = [
                (task.imported_rows.as_deref(), "data"),
                (Some("held"), "data"),
                (has_score.then_some("score"), "reward"),
                (Some(MEASURE), "reward"),
            ];
            for (name, keyword) in shared {
                if let Some(name) = name.filter(|name| sources.iter().all(|known| known.name.text != *name)) {
                    // The measure has no declaration in any text.
                    let argument = self.override_of(name).filter(|_| name == MEASURE).map(|given| given.span);
                    let declaration = self.modules.item_at(name, PROGRAM).map(|(_, span)| span);
                    let span = argument.or(declaration).unwrap_or(task.rows.name.span);
                    sources.push(Replaceable { name: Name { text: name.into(), span }, keyword, columns: vec![] });
                }
            }
            // If the program has a param of the same name, `name=value` sets that param.
            sources.retain(|source| self.modules.declaration(PROGRAM, &source.name.text).is_none());
        }
        sources
    }

    /// The replaceable items of the whole run. In a mixture, those of a task have its name.
    pub(crate) fn all_replaceable_sources(&mut self) -> Vec<Replaceable> {
        let mut sources = self.replaceable_sources();
        sources.retain(|source| self.mixing.is_none() || source.keyword != "data");
        let of_tasks = self.each_mixed_task(|sema| {
            let is_own =
                |source: &Replaceable| Some(source.name.span.file) == sema.task_file() || source.name.text == "score";
            let mut own = Vec::from_iter(sema.replaceable_sources().into_iter().filter(is_own));
            own.iter_mut().for_each(|source| source.name.text = sema.qualified(&source.name.text));
            own
        });
        sources.into_iter().chain(of_tasks.into_iter().flatten()).collect()
    }

    /// Records the overrides that name items.
    pub(super) fn record_replacements(&mut self) {
        for Replaceable { name, keyword, .. } in self.replaceable_sources() {
            self.record_override(&name, keyword, format!("The source of `{}`.", name.text));
        }
    }

    /// The source that the command line gives for an item, if any.
    pub(crate) fn replacement(&self, name: &str) -> Option<&str> {
        self.graph.params.iter().find(|param| param.name == self.param_name(self.override_name(name)))?.source()
    }

    /// Whether a dataset was given as `none`, which leaves out its evaluations.
    pub(crate) fn is_left_out(&self, name: &str) -> bool {
        self.replacement(name) == Some(NO_DATA)
    }

    /// E013 if anything but an evaluation reads a dataset that is left out.
    pub(crate) fn check_not_left_out(&mut self, name: &Name) -> Option<()> {
        if !self.is_left_out(&name.text) {
            return Some(());
        }
        let error =
            Diagnostic::error(Code::BadValue, name.span, format!("`{}={NO_DATA}` leaves this without rows", name.text));
        self.refuse_override(&name.text, error.help("only the data of an evaluation can be left out"))
    }

    /// Lowers `replaced(prompts)`.
    pub(crate) fn is_replaced(&mut self, span: Span, callee: &Name, args: &[Arg]) -> Option<ExprRef> {
        let item = self.arguments(callee, args, &[required("item")])?[0]?;
        let name = if let ExprKind::Name(name) = &item.kind { name.as_str() } else { "" };
        let is_replaced = match (name, &self.task) {
            ("task", Some(task)) => task.is_chosen,
            ("score", Some(_)) => self.is_score_replaced(),
            _ if self.task_failed_to_load => return None,
            _ if self.replaceable_sources().iter().any(|known| known.name.text == self.override_name(name)) => {
                self.replacement(name).is_some_and(|source| source != NO_DATA)
            }
            _ => return self.bad_option(item, "replaced", "the name of a `data`, `reward` or `env` item"),
        };
        Some(self.constant(&Const::Bool(is_replaced), span))
    }

    /// Points a dataset at the source that the command line gives for it, if any. The source is one of:
    ///
    /// * `FILE:SHEET`, a sheet of a workbook;
    /// * files or a glob, whose format follows from the extension;
    /// * `ID`, `ID:SPLIT` or `ID:CONFIG:SPLIT`, a Hugging Face dataset.
    pub(crate) fn replace_data(&mut self, declared: Data) -> Option<Data> {
        let Some(given) = self.replacement(&declared.name) else { return Some(declared) };
        if given.is_empty() || given.contains("://") {
            let error =
                Diagnostic::error(Code::BadValue, declared.span, format!("`{}={given}` names no data", declared.name));
            return self.refuse_override(
                &declared.name,
                error.help(
                    "give a local file, a glob, or a Hugging Face dataset as `ID`, `ID:SPLIT` or `ID:CONFIG:SPLIT`",
                ),
            );
        }

        let data = Data { path: given.into(), split: None, config: None, path_span: declared.span, ..declared.clone() };
        if let Some((path, sheet)) = given.rsplit_once(':')
            && DataFormat::of_file(path) == Some(DataFormat::Xlsx)
        {
            return Some(Data { format: DataFormat::Xlsx, path: path.into(), split: Some(sheet.into()), ..data });
        }

        let first = listed_paths(given)[0];
        if first.ends_with(".txt") && data.options.trl.is_some() && !first.contains('*') {
            return Some(Data { format: DataFormat::Lines, ..data });
        }
        // A glob needs no known extension, since each of its files is read by its own. JSONL is then a placeholder.
        let glob_format = first.contains('*').then_some(DataFormat::Jsonl);
        if let Some(format) = DataFormat::of_file(first).or(glob_format) {
            let keeps_sheet = format == DataFormat::Xlsx && declared.format == DataFormat::Xlsx;
            let sheet = if keeps_sheet { declared.split } else { None };
            return Some(Data { format, split: sheet, ..data });
        }

        // Only colons after the last slash separate the config and the split.
        let (folders, name) = given.split_at(given.rfind('/').unwrap_or(0));
        let mut parts = name.splitn(3, ':').map(String::from);
        let path = format!("{folders}{}", parts.next()?);
        let mut parts = Vec::from_iter(parts);
        let declared_split = if declared.format == DataFormat::Hf { declared.split } else { None };
        let split = parts.pop().or(declared_split);
        Some(Data { format: DataFormat::Hf, path, split, config: parts.pop(), ..data })
    }

    pub(crate) fn replace_reward(&mut self, reward: Reward) -> Option<Reward> {
        match self.replacement(&reward.name).map(String::from) {
            Some(given) => self.with_source(reward, given),
            None => Some(reward),
        }
    }

    /// Replaces a reward's source by a URL or a Python path. Its options are kept, but its secrets and headers are dropped
    /// if the host changes.
    pub(crate) fn with_source(&mut self, mut reward: Reward, given: String) -> Option<Reward> {
        let is_url = given.contains("://");
        if is_url && reward.options.agent.is_some() {
            let error = Diagnostic::error(
                Code::BadValue,
                reward.span,
                format!("`{}` cannot be a URL, since it is an agent", reward.name),
            );
            return self.refuse_override(&reward.name, error.help("name its function, as in `agent.py:play`"));
        }

        let mut source = if is_url {
            self.http_source((given, reward.span), None, None)?
        } else {
            self.local_source("path", given, reward.span)?
        };

        let is_same_host = origin(&source) == origin(&reward.source);
        if let (
            RewardSource::Http { headers, judge, .. },
            RewardSource::Http { headers: declared_headers, judge: declared_judge, .. },
        ) = (&mut source, reward.source)
        {
            *headers = if is_same_host { declared_headers } else { vec![] };
            *judge = declared_judge;
        }
        if !is_same_host {
            reward.secrets.clear();
        }

        // A Python reward from the command line may ask for any column of the data. Services and environments may not.
        reward.options.columns = !is_url && reward.turns.is_none();
        reward.options.is_replaced = true;
        Some(Reward { source, ..reward })
    }
}

/// The scheme and the authority of a service's URL; none for local code.
fn origin(source: &RewardSource) -> Option<Vec<&str>> {
    let RewardSource::Http { url, .. } = source else { return None };
    Some(url.split('/').take(3).collect())
}
