//! D313: a reward in Python, or of a program, that gives nothing even for the answer of the data.

use std::cell::OnceCell;
use std::collections::VecDeque;
use std::fs::DirEntry;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rlhf_data::Row;
use rlhf_lang::diag::{Diagnostic, Level};
use rlhf_lang::graph::{Elem, Reward, RewardSource};
use rlhf_text::Tokens;
use rlhf_text::row::Scalar;
use rlhf_workers::process::Code;
use rlhf_workers::reward::{Part, Pool, Progress, Python, Setting, argument};
use serde_json::Value as Json;

use crate::data_cache::Content;
use crate::finding::{Finding, Subject};
use crate::view::{Argument, Call, Scoring, View};

/// So many rows are tried.
const ROWS: usize = 64;
/// So many calls are made before the time is looked at.
const SLICE: usize = 8;
/// So many entries of folders are looked at for what a script imports.
const FILES: usize = 1024;
/// So many folders below the script's own.
const DEPTH: usize = 2;
/// A reward that takes longer to import or to call is left to the run.
const PATIENCE: Duration = Duration::from_secs(10);
/// Names under which data sets keep the right answer.
const GOLD: [&str; 7] = [
    "answer",
    "solution",
    "label",
    "gold",
    "reference",
    "expected",
    "truth",
];

/// How many rows a reward is tried on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reach {
    /// A few.
    First,
    /// All, or as many as a minute allows.
    All,
}

impl Reach {
    fn rows(self) -> usize {
        match self {
            Reach::First => ROWS,
            Reach::All => usize::MAX,
        }
    }

    fn slice(self) -> usize {
        match self {
            Reach::First => SLICE,
            Reach::All => SLICE * 32,
        }
    }

    fn patience(self) -> Duration {
        match self {
            Reach::First => PATIENCE,
            Reach::All => PATIENCE * 6,
        }
    }
}

/// What a trial of a reward shows.
#[derive(Debug)]
pub enum Trial {
    /// Nothing is wrong.
    Sound,
    /// Something is.
    Wrong(Finding),
    /// It did not load, which installing a package may change.
    NotLoaded(Finding),
    /// The reward was too slow, or there is no Python: another time it may show more.
    Unknown,
}

/// Calls the reward with the right answer as the response.
pub fn check(
    view: &View,
    scoring: &Scoring,
    reward: &Reward,
    content: &mut Content,
    (folder, python): (&Path, &str),
    reach: Reach,
) -> Trial {
    let place = Subject::Reward(scoring.reward.0 as usize);
    let Some((name, source, data)) = gold(view, scoring, reward) else {
        return import(reward, place, (folder, python));
    };
    let mut pool = None;
    let mut tried = Tried::default();
    let given = Given::new(view, response(scoring), (source, data));
    let start = Instant::now();
    let doing = format!("trying `{}` on", reward.name);
    let mut end = None;
    let read = content.each(data, &doing, &mut |rows| {
        let calls = calls(scoring, reward, rows, source, reach.rows() - tried.rows);
        for slice in calls.chunks(reach.slice()) {
            if start.elapsed() >= reach.patience() {
                end = Some(End::Late);
                return ControlFlow::Break(());
            }
            let begun = Instant::now();
            if let Err(failed) = tried.add(reward, &mut pool, slice, &given, (folder, python)) {
                // A slow reward is no wrong one.
                end = Some(if begun.elapsed() >= PATIENCE {
                    End::Late
                } else {
                    End::Failed(failed)
                });
                return ControlFlow::Break(());
            }
        }
        if tried.rows < reach.rows() {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    });
    match (read, end) {
        (None | Some(Err(_)), _) => Trial::Sound,
        (_, Some(End::Failed(failed))) => failure(*failed, place, &name, reward),
        (_, Some(End::Late)) if reach == Reach::First || tried.rows == 0 => Trial::Unknown,
        _ if tried.rows == 0 => import(reward, place, (folder, python)),
        (_, end) => match tried.nothing(place, &name, reward) {
            Some(finding) => Trial::Wrong(finding),
            None if end.is_some() => Trial::Wrong(tried.not_all(place, reward)),
            None => Trial::Sound,
        },
    }
}

/// Only importing shows whether an installed module has a function, and whether `args:` fit it.
fn import(reward: &Reward, place: Subject, (folder, python): (&Path, &str)) -> Trial {
    let is_module = matches!(&reward.source, RewardSource::Python { file, .. } if Code::find(folder, file) == Some(Code::Module));
    if !is_module && reward.options.args.is_none() {
        return Trial::Sound;
    }
    let start = Instant::now();
    match pool(reward, folder, python) {
        Ok(_) => Trial::Sound,
        Err(_) if start.elapsed() >= PATIENCE => Trial::Unknown,
        Err(failed) => failure(*failed, place, "", reward),
    }
}

/// Why a trial ended before the last row.
enum End {
    /// It took too long.
    Late,
    /// A call failed.
    Failed(Box<Diagnostic>),
}

/// What a reward gave so far.
#[derive(Default)]
struct Tried {
    rows: usize,
    /// The first row and its answer.
    first: Option<(String, String)>,
    /// The value that all calls gave, as long as it is one and no more than 0.
    value: Option<f64>,
    differ: bool,
}

impl Tried {
    fn add(
        &mut self,
        reward: &Reward,
        pool: &mut Option<Pool>,
        calls: &[(&Row, Vec<Json>, String)],
        given: &Given,
        (folder, python): (&Path, &str),
    ) -> Result<(), Box<Diagnostic>> {
        let pool = match pool {
            Some(pool) => pool,
            None => pool.insert(self::pool(reward, folder, python)?),
        };
        let arguments: Vec<Vec<Json>> = calls.iter().map(|(_, args, _)| args.clone()).collect();
        let place = |i: usize| {
            calls
                .get(i)
                .map_or("a row".into(), |(row, ..)| self::place(row))
        };
        let setting = given.setting(pool, calls.iter().map(|(row, ..)| *row));
        let values = pool.score(&arguments, &setting, &place)?.values;
        // What the reward leaves to others says nothing of it.
        for value in values.into_iter().filter(|value| !value.is_nan()) {
            let first = *self.value.get_or_insert(value);
            self.differ |= value > 0.0 || value != first;
        }
        if let Some((row, _, answer)) = calls.first().filter(|_| self.first.is_none()) {
            self.first = Some((self::place(row), answer.clone()));
        }
        self.rows += calls.len();
        Ok(())
    }

    fn nothing(&self, place: Subject, name: &str, reward: &Reward) -> Option<Finding> {
        let value = self.value.filter(|_| !self.differ)?;
        let (row, answer) = self.first.as_ref()?;
        Some(Finding::warning(
            "D313",
            place,
            format!(
                "on {} with `{name}` as the response, `{}` is always {value}",
                rlhf_data::count(self.rows),
                reward.name
            ),
            format!("{row} has {answer}; does the reward read it in this form?"),
        ))
    }

    fn not_all(&self, place: Subject, reward: &Reward) -> Finding {
        let seconds = Reach::All.patience().as_secs();
        let finding = Finding::warning(
            "D313",
            place,
            format!(
                "`{}` was tried on the first {}, not on all",
                reward.name,
                rlhf_data::count(self.rows)
            ),
            format!("it had {seconds} s; what it does on the others, the run shows"),
        );
        finding.graded(Level::Hint)
    }
}

fn place(row: &Row) -> String {
    match &row.file {
        Some(file) => format!("{} of `{file}`", row.place()),
        None => row.place(),
    }
}

/// Seconds that the reward takes for one response while all its workers are busy, with right answers as the responses or,
/// where the data has none, with questions.
pub fn pace(
    view: &View,
    scoring: &Scoring,
    reward: &Reward,
    content: &mut Content,
    (folder, python): (&Path, &str),
) -> Option<f64> {
    let answer = gold(view, scoring, reward).map(|(_, source, data)| (source, data));
    let (source, data) = answer.or(question(view, scoring))?;
    let first = content.head(data)?;
    let calls = calls(scoring, reward, &first.rows, source, ROWS);
    let pool = pool(reward, folder, python).ok()?;
    pool.start_all().ok()?;
    let given = Given::new(view, response(scoring), (source, data));
    let setting = given.setting(&pool, calls.iter().map(|(row, ..)| *row));
    let arguments: Vec<Vec<Json>> = calls.into_iter().map(|(_, args, _)| args).collect();
    let score = |arguments: &[Vec<Json>]| {
        let start = Instant::now();
        let scored = pool.score(arguments, &setting, &|_| String::new());
        scored.ok().map(|_| start.elapsed().as_secs_f64())
    };
    // The first call loads what the others find loaded.
    score(arguments.get(..1)?)?;
    Some(score(&arguments)? / arguments.len() as f64)
}

/// At most so many calls, each with a row's right answer as the response, which is also given as messages show it.
fn calls<'r>(
    scoring: &Scoring,
    reward: &Reward,
    rows: &'r [Row],
    source: &str,
    most: usize,
) -> Vec<(&'r Row, Vec<Json>, String)> {
    let call = |row: &'r Row| {
        let arguments = arguments(scoring, reward, row, source)?;
        let answer = row.object.get(source).map(brief).unwrap_or_default();
        Some((row, arguments, answer))
    };
    rows.iter().filter_map(call).take(most).collect()
}

/// The Python files that a script may import, itself included: in its folder and in the folders there,
/// at most [`FILES`] of them.
pub fn scripts(script: &Path) -> Vec<PathBuf> {
    let mut scripts = vec![script.to_path_buf()];
    // Of a file without a folder the folder is this one.
    let own = script.parent().filter(|p| !p.as_os_str().is_empty());
    let mut folders = VecDeque::from([(own.unwrap_or(Path::new(".")).to_path_buf(), 0)]);
    let mut left = FILES;
    while let Some((folder, depth)) = folders.pop_front() {
        let entries = std::fs::read_dir(&folder).into_iter().flatten().flatten();
        let mut entries: Vec<DirEntry> = entries.take(left).collect();
        left -= entries.len();
        entries.sort_by_key(DirEntry::file_name);
        for entry in entries {
            let (path, name) = (entry.path(), entry.file_name());
            let hidden = name.as_encoded_bytes().starts_with(b".") || name == "__pycache__";
            match entry.file_type() {
                Ok(t) if t.is_dir() && depth < DEPTH && !hidden => {
                    folders.push_back((path, depth + 1))
                }
                _ if path.extension().is_some_and(|e| e == "py") => scripts.push(path),
                _ => {}
            }
        }
    }
    scripts
}

fn brief(cell: &Json) -> String {
    let text = cell.to_string();
    match text.char_indices().nth(40) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    }
}

/// Workers that are not waited for without end. The first failure ends a trial.
fn pool(reward: &Reward, folder: &Path, python: &str) -> Result<Pool, Box<Diagnostic>> {
    let limit = PATIENCE.as_secs_f64();
    let reward = Reward {
        timeout: Some(reward.timeout.map_or(limit, |t| t.min(limit))),
        ..reward.clone()
    };
    let python = Python {
        executable: PathBuf::from(python),
        log: None,
        start: PATIENCE,
    };
    Ok(Pool::start(&reward, folder, &python)?.on_trial())
}

fn failure(d: Diagnostic, place: Subject, name: &str, reward: &Reward) -> Trial {
    match d.code.as_str() {
        // Without a Python nothing is known.
        "" => Trial::Unknown,
        "R403" => {
            let message = format!("with `{name}` as the response, {}", d.message);
            let mut help = d.help.unwrap_or_default();
            if let (Some(value), Some(advice)) = (&reward.otherwise, help.rfind("`otherwise")) {
                help.truncate(advice);
                help += &format!("in a run `otherwise: {value}` takes its place");
            }
            Trial::Wrong(Finding::warning("R403", place, message, help))
        }
        _ => Trial::NotLoaded(Finding::told(d, place)),
    }
}

/// A column of the prompt.
fn question<'a>(view: &'a View, scoring: &Scoring) -> Option<(&'a str, usize)> {
    let prompt = view.calls.get(response(scoring)?)?.prompt.as_ref()?;
    let column = prompt.columns().into_iter().next()?;
    Some((column, prompt.data()?))
}

/// The call whose text the reward scores.
fn response(scoring: &Scoring) -> Option<usize> {
    scoring.args.iter().find_map(|a| match a {
        Argument::Response { call } => Some(*call),
        _ => None,
    })
}

/// The column with the right answer: an argument that is no part of the prompt, by its name or because
/// it is the only one. A `target` that is a number, or has such company, is what a response must reach, as in Countdown.
fn gold<'a>(
    view: &View,
    scoring: &'a Scoring,
    reward: &Reward,
) -> Option<(String, &'a str, usize)> {
    let prompt = view.calls.get(response(scoring)?)?.prompt.as_ref();
    let columns = scoring.args.iter().filter_map(|a| match a {
        Argument::Row(expr) => {
            let (name, source) = expr.as_column()?;
            Some((name, source, expr.data()?))
        }
        _ => None,
    });
    let others: Vec<_> = columns
        .filter(|(_, source, _)| !prompt.is_some_and(|p| p.columns().contains(source)))
        .collect();
    let named = others.iter().find(|(name, ..)| {
        let name = name.to_lowercase();
        GOLD.iter().any(|g| name.contains(g))
    });
    let is_plain = reward
        .params
        .iter()
        .all(|(_, elem)| matches!(elem, Elem::Text | Elem::Chat));
    let (name, source, data) = match (named, &others[..]) {
        (Some(named), _) => *named,
        (None, [only]) if !only.0.contains("target") || is_plain => *only,
        (None, _) if is_plain => *others.iter().find(|(name, ..)| name.contains("target"))?,
        _ => return None,
    };
    Some((name.into(), source, data))
}

/// The arguments of a call for a row, its gold answer as the response; none for a row that a `where` filters out.
fn arguments(scoring: &Scoring, reward: &Reward, row: &Row, gold: &str) -> Option<Vec<Json>> {
    let response = match row.object.get(gold)? {
        Json::String(text) => text.clone(),
        number @ Json::Number(_) => number.to_string(),
        _ => return None,
    };
    let args = scoring.args.iter().zip(&reward.params);
    args.map(|(arg, (param, elem))| {
        let value = match arg {
            Argument::Response { .. } => Scalar::Text(Some(response.as_str().into())),
            Argument::Row(expr) => Some(expr.eval(row)).filter(|v| !v.is_filtered_out)?.value?,
        };
        Some(argument(param, *elem, &value))
    })
    .collect()
}

/// The call whose responses the reward scores, with right answers in their place.
pub struct Given<'v> {
    call: Option<&'v Call>,
    /// The path or id of the data set.
    source: &'v str,
    /// The column with the answers.
    answers: &'v str,
    tokens: OnceCell<Option<Tokens>>,
}

impl<'v> Given<'v> {
    /// `call` is its index, `data` that of the data set.
    pub fn new(
        view: &'v View,
        call: Option<usize>,
        (answers, data): (&'v str, usize),
    ) -> Given<'v> {
        Given {
            source: view.sources.get(data).map_or("", String::as_str),
            call: call.and_then(|call| view.calls.get(call)),
            answers,
            tokens: OnceCell::new(),
        }
    }

    /// For a call of the reward on each of the rows.
    pub fn setting<'r>(&self, pool: &Pool, rows: impl Iterator<Item = &'r Row> + Clone) -> Setting {
        let mut setting = Setting {
            data_source: self.source.to_string(),
            trainer_state: Progress {
                max_steps: 100,
                num_train_epochs: 1,
                train_batch_size: 8,
                ..Progress::default()
            },
            ..Setting::default()
        };
        if pool.asks(Part::Prompts) {
            let prompt = self.call.and_then(|call| call.prompt.as_ref());
            let value = |row: &Row| prompt?.eval(row).value;
            let text = |row| Json::from(value(row).as_ref().and_then(Scalar::text));
            setting.prompts = rows.clone().map(text).collect();
        }
        if pool.asks(Part::Rows) {
            setting.rows = rows.clone().map(|row| row.for_rewards().into()).collect();
        }
        if pool.asks(Part::CompletionIds) {
            setting.completion_ids = rows.map(|row| self.ids(row)).collect();
        }
        setting
    }

    /// The tokens of a row's answer; a word is one where no tokenizer is at hand.
    fn ids(&self, row: &Row) -> Vec<u32> {
        let text = match row.object.get(self.answers) {
            Some(Json::String(text)) => text.clone(),
            other => other.map(Json::to_string).unwrap_or_default(),
        };
        let tokens = self.tokens.get_or_init(|| {
            let folder = self.call?.folder.as_ref()?;
            Tokens::load(folder).ok()
        });
        let known = tokens.as_ref().and_then(|t| t.encode(&text, false).ok());
        let words = || (1..).zip(text.split_whitespace()).map(|(i, _)| i).collect();
        known.unwrap_or_else(words)
    }
}
