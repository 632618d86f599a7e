//! The variants of a sweep: each program with every combination of its params' values, with a name and a directory.
//!
//! A *label* is the short form of a value in a variant's name. A *shared* param, such as `lr`, is meant for all
//! programs of the sweep, whereas `ppo:lr` is for one.

use std::path::PathBuf;

use indexmap::IndexMap;
use rlhf_base::secrets::without_credentials;
use rlhf_lang::display::number;
use rlhf_lang::graph::Const;

use super::MAX_RUNS;
use super::findings::Findings;
use super::programs::{self, Recipients};
use super::record::Variant;
use crate::params::{Params, Value};
use crate::{Error, Program, Result};

/// Maximum length in characters of a value in a variant's name, and of a param's name or value in a directory name.
const MAX_LABEL_CHARS: usize = 48;

/// The variants of a sweep. Their directories are not yet unique.
#[derive(Default)]
pub struct Grid {
    pub variants: Vec<Variant>,
    /// The program of each variant, with its params.
    pub programs: Vec<Program>,
    /// Sentences on the params that do not go to every program.
    pub notices: Vec<String>,
}

/// A program with one value for each param.
struct Combination {
    program: Program,
    /// The name of each param that varies, and the label of its value.
    varied: Vec<(String, String)>,
}

/// Compiles each program with every combination of its values, the last param varying fastest.
pub fn expand(programs: &[Program], params: &Params, seeds: usize) -> Result<Grid> {
    programs::validate(programs, params)?;
    refuse_split_reward_list(programs, params)?;
    let (combinations, notices) = distribute(programs, params, seeds)?;
    let total = combinations.len();
    if total * seeds > MAX_RUNS {
        return Err(wrong_size(&format!("{total} variants × "), seeds));
    }

    let mut grid = Grid { notices, ..Grid::default() };
    let mut findings = Findings::default();
    for Combination { program, varied } in combinations {
        let prefix = (programs.len() > 1).then_some(program.stem.as_str());
        let settings = varied.iter().map(|(name, label)| format!("{name}={label}"));
        let name = Vec::from_iter(prefix.map(String::from).into_iter().chain(settings)).join(" ");
        let graph = match program.compile_graph("there is nothing to run") {
            Ok((graph, _)) => graph,
            Err(error) => {
                findings.add_error(&name, error);
                continue;
            }
        };

        let params: IndexMap<String, Const> = graph.params.into_iter().map(|p| (p.name, p.value)).collect();
        let value = |(name, label): &(String, String)| match params.get(name) {
            Some(Const::Text(_)) | None => (name.clone(), Const::Text(label.clone())),
            Some(value) => (name.clone(), value.clone()),
        };
        let folders = varied.iter().map(|(name, label)| format!("{}={}", safe_file_name(name), safe_file_name(label)));
        let variant = Variant {
            name,
            program: program.stem.clone(),
            dir: Vec::from_iter(prefix.map(safe_file_name).into_iter().chain(folders)).join("/"),
            values: varied.iter().map(value).collect(),
            params,
            failures: Default::default(),
        };
        refuse_repeat(&grid.variants, &variant)?;
        grid.variants.push(variant);
        grid.programs.push(program);
    }
    findings.conclude(total)?;
    Ok(grid)
}

/// Returns `runs/grpo-sweep-beta-lr`: the same command finds it again, and a sweep over other params gets another.
pub fn default_dir(programs: &[&str], params: &Params) -> PathBuf {
    let program = match programs {
        [program] => program.to_string(),
        several => safe_file_name(&several.join("-")),
    };
    let varied = params.values.iter().filter(|(_, values)| values.len() > 1);
    let mut names: Vec<String> = varied.map(|(name, _)| format!("-{name}")).collect();
    names.sort();
    PathBuf::from("runs").join(format!("{program}-sweep{}", safe_file_name(&names.concat())))
}

/// Lists the combinations of all programs. If there are several programs, each drops the shared params that it does not
/// have. Also returns a notice for each param that some program has dropped, or that none takes.
fn distribute(programs: &[Program], params: &Params, seeds: usize) -> Result<(Vec<Combination>, Vec<String>)> {
    let shared = params.values.keys().filter(|key| !key.contains(':'));
    let mut recipients: IndexMap<_, _> = shared.map(|name| (name.clone(), Recipients::default())).collect();
    let mut distinct: Vec<Combination> = vec![];
    for program in programs {
        let (params, shared) = programs::params_of(program, params);
        for mut combination in combinations(program, &params, seeds)? {
            let unknown = match programs {
                [_] => vec![],
                _ => programs::remove_unknown(&mut combination.program, &shared),
            };
            for name in &shared {
                let Recipients { taking, lacking } = &mut recipients[name];
                let side = if unknown.contains(name) { lacking } else { taking };
                side.insert(program.stem.clone());
            }

            // A program runs once for all values of a param that it lacks.
            combination.varied.retain(|(name, _)| !unknown.contains(name));
            let is_same =
                |other: &Combination| other.program.stem == program.stem && other.varied == combination.varied;
            if unknown.is_empty() || !distinct.iter().any(is_same) {
                distinct.push(combination);
            }
        }
    }

    // A param that no program has is put back, so that the compiler reports it and suggests similar names.
    for (name, Recipients { taking, lacking }) in &recipients {
        let declares =
            |combination: &Combination| combination.program.compile().params.iter().any(|param| param.name == *name);
        let is_unknown = taking.is_empty() && lacking.len() == programs.len() && !distinct.iter().any(declares);
        if is_unknown && let Some(value) = params.values[name].first() {
            distinct.iter_mut().for_each(|combination| value.assign(name, &mut combination.program));
        }
    }
    Ok((distinct, recipients.iter().filter_map(|(name, recipients)| recipients.notice(name)).collect()))
}

/// Refuses `score=a,b weights=1,2`. In a run that is one weighted sum of rewards, but a sweep would split it at the
/// commas into four variants of one reward each.
fn refuse_split_reward_list(programs: &[Program], params: &Params) -> Result<()> {
    let is_split = |name: &str| {
        params
            .values
            .get(name)
            .is_some_and(|values| values.len() > 1 && values.iter().all(|value| !value.text.contains(',')))
    };
    if is_split("score") && is_split("weights") && programs.iter().any(|program| program.compile().task.is_some()) {
        return Err(Error::usage(
            "in a sweep, the commas of `score=` and `weights=` separate variants",
            "for a weighted sum, write `'score=a.py:f\\,b.py:g' 'weights=1\\,0.5'`",
        ));
    }
    Ok(())
}

/// Returns the Cartesian product of the params' values for one program.
fn combinations(program: &Program, params: &Params, seeds: usize) -> Result<Vec<Combination>> {
    let count = count(params, seeds)?;

    // `index` is read as a mixed-radix number with one digit per param, which selects that param's value.
    let mut assignments = vec![];
    for index in 0..count {
        let mut program = program.clone();
        let mut value_indices = vec![];
        let mut stride = count;
        for (name, values) in &params.values {
            stride /= values.len();
            let value_index = index / stride % values.len();
            values[value_index].assign(name, &mut program);
            value_indices.push(value_index);
        }
        // Compiling learns the secrets that the labels must mask. A task among the values may declare further ones.
        program.compile();
        assignments.push((program, value_indices));
    }

    let labels: Vec<Vec<String>> = params.values.values().map(|values| labels(values)).collect();
    let mut combinations = vec![];
    for (program, value_indices) in assignments {
        let mut varied = vec![];
        for ((name, labels), value_index) in params.values.keys().zip(&labels).zip(value_indices) {
            if labels.len() > 1 {
                varied.push((name.clone(), labels[value_index].clone()));
            }
        }
        combinations.push(Combination { program, varied });
    }
    Ok(combinations)
}

/// Counts the variants; refuses more than [`MAX_RUNS`] runs.
fn count(params: &Params, seeds: usize) -> Result<usize> {
    let sizes = || params.values.values().map(Vec::len).filter(|n| *n > 1);
    let variants = sizes().fold(1, usize::saturating_mul);
    if (1..=MAX_RUNS).contains(&variants.saturating_mul(seeds)) {
        return Ok(variants);
    }
    let factors = sizes().map(|n| format!("{n} values × "));
    Err(wrong_size(&String::from_iter(factors), seeds))
}

fn wrong_size(factors: &str, seeds: usize) -> Error {
    Error::usage(
        format!("a sweep has 1 to {MAX_RUNS} runs, and this one has {factors}{}", number::count(seeds, "seed")),
        "give fewer values or seeds, or split it into several sweeps",
    )
}

fn refuse_repeat(earlier: &[Variant], variant: &Variant) -> Result<()> {
    match earlier.iter().find(|other| other.is_same(variant)) {
        None => Ok(()),
        Some(other) => Err(Error::usage(
            format!("`{}` and `{}` are the same variant", other.name, variant.name),
            "give each value once; `--seeds N` repeats every variant",
        )),
    }
}

/// Returns a label for each value of a param: its text on one line, without credentials.
///
/// Absolute paths lose their common folder, so `/models/a` and `/models/b` become `a` and `b`. A long value has its
/// middle replaced by `…`. Labels that are then equal are numbered: `a`, `a~2`.
fn labels(values: &[Value]) -> Vec<String> {
    let first = values.first().map_or("", |value| &value.text);
    let mut folders = first.rmatch_indices('/').map(|(at, _)| &first[..=at]);
    let is_shared = |folder: &&str| {
        let has_more = |value: &Value| value.text.strip_prefix(folder).is_some_and(|rest| !rest.is_empty());
        folder.starts_with('/') && values.iter().all(has_more)
    };
    let shared_folder = folders.find(is_shared).unwrap_or_default();

    let label = |value: &Value| {
        let masked = without_credentials(&value.text);
        let text = masked.strip_prefix(shared_folder).unwrap_or(&masked);
        let chars: Vec<char> = text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect();
        if chars.len() <= MAX_LABEL_CHARS {
            return String::from_iter(chars);
        }
        let head = &chars[..MAX_LABEL_CHARS / 2];
        let tail = &chars[chars.len() - MAX_LABEL_CHARS / 2 + 1..];
        format!("{}…{}", String::from_iter(head), String::from_iter(tail))
    };

    let shortened: Vec<String> = values.iter().map(label).collect();
    let numbered =
        |(i, label): (usize, &String)| match shortened[..i].iter().filter(|earlier| *earlier == label).count() {
            0 => label.clone(),
            repeats => format!("{label}~{}", repeats + 1),
        };
    shortened.iter().enumerate().map(numbered).collect()
}

/// Keeps the characters that every file system and shell takes as they are. Windows drops a dot at the end of a name.
fn safe_file_name(text: &str) -> String {
    let plain = |c: char| {
        if c.is_ascii_alphanumeric() || "+-.".contains(c) { c } else { '_' }
    };
    let mut name: String = text.chars().take(MAX_LABEL_CHARS).map(plain).collect();
    if name.ends_with('.') {
        name.push('_');
    }
    name
}
