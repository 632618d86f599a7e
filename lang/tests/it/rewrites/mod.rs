//! Rewrites that keep the meaning of a program keep its graph, its recorded rewards and the codes of its diagnostics, under any settings.
//!
//! A seed determines the rewrite, the program, the settings and the place. `try_seeds(n..n + 1)` repeats one.

mod edits;
mod listing;
mod settings;
mod sites;

use std::collections::BTreeSet;
use std::ops::Range;

use rlhf_lang::compile::{Compiled, Request, compile};
use rlhf_lang::ide::Document;

use crate::mutate::Random;
use crate::sema::messages;
use edits::{Original, REWRITES};
use listing::listing;

#[test]
fn rewrites_keep_the_graph_and_the_codes() {
    let outcome = try_seeds(0..200);
    assert_eq!(outcome.rewrites.len(), REWRITES.len());
    outcome.assert_no_failures();
}

#[test]
fn slow_rewrites_keep_the_graph_and_the_codes_of_every_program() {
    let outcome = try_seeds(0..5000);
    assert_eq!(outcome.rewrites.len(), REWRITES.len());
    assert_eq!(outcome.programs.len(), programs().len());

    let grpo = shipped("grpo").compile();
    let declared = grpo.libraries.iter().flat_map(settings::params).map(|param| &*param.name.text);
    for name in declared.chain(["task", "prompts", "score", "held", "clip"]) {
        assert!(outcome.settings.contains(name), "no run has `{name}=`");
    }
    outcome.assert_no_failures();
}

#[test]
fn difference_tells_programs_with_other_meanings_apart() {
    let text = "data d = jsonl(\"d.jsonl\") { a: text, b: text }
        model policy = causal(\"model\", optim: adamw(1e-5))
        step over d[B: 4], iterations: 2 {
          one = generate(policy, chat(a + b))[G: 4, T: ..8]
          two = generate(policy, chat(a + b))[G, U: ..8]
          r = chars(one.text) - chars(two.text)
          old = logp(policy, one)
          train policy { minimize -mean((logp(policy, one) - old) * r) }
          log spread: mean(std(r, G))
        }";
    let compiled = |text| Run { path: "mine.rlhf".into(), text, overrides: vec![] }.compile();
    let before = compiled(text.into());

    for (from, to) in [
        ("a + b", "b + a"),
        ("chat(a + b)", "chat(a + b, system: \"Be brief.\")"),
        ("b))[G, U", "b), stop: \".\")[G, U"),
        ("chars(one.text) - chars(two.text)", "chars(two.text) - chars(one.text)"),
        ("two.text", "two.answer"),
        ("logp(policy, one) - old", "old - logp(policy, one)"),
        ("std(r, G)", "std(r, B)"),
        ("T: ..8", "T: ..9"),
        ("1e-5", "2e-5"),
        ("optim:", "lora: { rank: 8 }, optim:"),
        ("d.jsonl", "e.jsonl"),
    ] {
        let found = difference(&before, &compiled(text.replace(from, to)));
        assert!(found.as_ref().is_some_and(|found| found.starts_with("graph")), "{to}: {found:?}");
    }
    let logged = text.replace("log spread", "log reward: mean(r), spread");
    let mut forgetful = compiled(logged.clone());
    forgetful.graph.as_mut().expect("it compiles").reward_record.rollouts.clear();
    assert!(difference(&compiled(logged), &forgetful).is_some_and(|found| found.contains("rewards")));

    let with_unused_binding = compiled(text.replace("log spread", "unused = 1\nlog spread"));
    assert!(difference(&before, &with_unused_binding).is_some_and(|found| found.starts_with("codes")));
}

/// A program with its command line.
#[derive(Clone, PartialEq)]
struct Run {
    path: String,
    text: String,
    overrides: Vec<(String, String)>,
}

impl Run {
    fn compile(&self) -> Compiled {
        let load =
            |name: &str| std::fs::read_to_string(rlhf_test_support::root().join("tests/methods").join(name)).ok();
        compile(&Request { name: &self.path, text: &self.text, overrides: &self.overrides, load: &load })
    }

    /// The command line, and the lines that `other` lacks or has elsewhere.
    fn changes(&self, other: &Run, sign: char) -> String {
        let mut lines = Vec::from_iter(self.text.lines().filter(|line| !other.text.lines().any(|kept| kept == *line)));
        if self.text != other.text && lines.is_empty() && self.text.len() == other.text.len() {
            lines.extend(self.text.lines().zip(other.text.lines()).filter(|(a, b)| a != b).map(|(moved, _)| moved));
        }
        let lines = String::from_iter(lines.iter().map(|line| format!("{sign} {line}\n")));
        format!("{sign} {} {:?}\n{lines}", self.path, self.overrides)
    }
}

/// The names of all that has been tried, and a report for each failure.
#[derive(Default)]
struct Outcome {
    rewrites: BTreeSet<&'static str>,
    programs: BTreeSet<String>,
    settings: BTreeSet<String>,
    failures: Vec<String>,
}

impl Outcome {
    fn assert_no_failures(&self) {
        assert!(self.failures.is_empty(), "{}\n{} rewrites failed", self.failures.join("\n"), self.failures.len());
    }
}

/// Makes one rewrite for each seed.
fn try_seeds(seeds: Range<u64>) -> Outcome {
    let programs = programs();
    let mut outcome = Outcome::default();

    for seed in seeds {
        let random = &mut Random::new(seed);
        let weighted = REWRITES.iter().flat_map(|&(name, weight, rewrite)| vec![(name, rewrite); weight]);
        let (name, rewrite) = choose(weighted, random).expect("there are rewrites");
        let attempt = |_| {
            let original = with_settings(choose(&programs, random)?, random);
            let rewritten = (0..8).find_map(|_| rewrite(&original, random).filter(|run| *run != original.run))?;
            Some((original, rewritten))
        };
        let (Original { run, document }, rewritten) =
            (0..100).find_map(attempt).unwrap_or_else(|| panic!("seed {seed}: no place to {name}"));

        if let Some(found) = difference(document.compiled(), &rewritten.compile()) {
            let changes = run.changes(&rewritten, '-') + &rewritten.changes(&run, '+');
            outcome.failures.push(format!("seed {seed}: {name}\n{changes}{found}"));
        }
        outcome.rewrites.insert(name);
        outcome.programs.insert(run.text);
        outcome.settings.extend(run.overrides.into_iter().map(|(name, _)| name));
    }
    outcome
}

/// Draws up to six overrides, and keeps those that the program accepts.
fn with_settings(program: &Run, random: &mut Random) -> Original {
    let mut run = program.clone();
    let mut compiled = run.compile();
    assert!(compiled.graph.is_some(), "{}: {}", run.path, messages(&compiled));

    for _ in 0..random.below(7) {
        let Some((name, value)) = settings::draw(&compiled, random) else { continue };
        let mut extended = run.clone();
        extended.overrides.retain(|(given, _)| *given != name);
        extended.overrides.push((name, value));
        if let accepted @ Compiled { graph: Some(_), .. } = extended.compile() {
            run = extended;
            compiled = accepted;
        }
    }
    Original { run, document: Document::new(compiled) }
}

/// The first difference between the graphs, or else that between the codes.
fn difference(before: &Compiled, after: &Compiled) -> Option<String> {
    if let (Some(old), Some(new)) = (&before.graph, &after.graph)
        && let Some((old, new)) = listing(old).into_iter().zip(listing(new)).find(|(old, new)| old != new)
    {
        return Some(format!("graph:\n  before: {old}\n  after:  {new}\n"));
    }

    let [old, new] = [before, after].map(codes);
    (old != new)
        .then(|| format!("codes: {old:?} became {new:?}\nbefore:\n{}after:\n{}", messages(before), messages(after)))
}

/// The codes, but for the one whose subject is the text: the name of an argument.
fn codes(compiled: &Compiled) -> BTreeSet<&str> {
    compiled.diagnostics.iter().map(|diagnostic| &*diagnostic.code).filter(|code| *code != "L016").collect()
}

/// The shipped programs and those of `tests/methods`. Each also comes without its metric `reward`, so that the compiler
/// must find the reward by itself.
fn programs() -> Vec<Run> {
    let entries = std::fs::read_dir(rlhf_test_support::root().join("tests/methods")).expect("it exists");
    let paths = BTreeSet::from_iter(entries.map(|entry| entry.expect("it is readable").path()));
    let methods = paths.iter().filter(|path| path.extension().is_some_and(|ext| ext == "rlhf")).map(|path| Run {
        path: format!("methods/{}", path.file_name().expect("it is a file").display()),
        text: std::fs::read_to_string(path).expect("it is readable"),
        overrides: vec![],
    });

    let algorithms = rlhf_shipped::algorithms().iter().map(|(name, _)| shipped(name));
    let programs = Vec::from_iter(algorithms.chain(methods.filter(|run| run.text.contains("step over"))));
    let logging = programs.iter().filter(|run| run.text.contains("log reward:"));
    let renamed = logging.map(|run| Run { text: run.text.replace("log reward:", "log earned:"), ..run.clone() });
    programs.iter().cloned().chain(renamed).collect()
}

fn shipped(name: &str) -> Run {
    let (_, text) = rlhf_shipped::algorithms().iter().find(|(known, _)| *known == name).expect("it is shipped");
    Run { path: format!("{name}.rlhf"), text: text.to_string(), overrides: vec![] }
}

fn choose<T>(options: impl IntoIterator<Item = T>, random: &mut Random) -> Option<T> {
    let mut options = Vec::from_iter(options);
    (!options.is_empty()).then(|| options.swap_remove(random.below(options.len())))
}
