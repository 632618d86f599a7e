//! The rules on data, tokenizers and rewards, and their messages.

mod all_rows;
mod conversations;
mod row_expressions;

use rlhf_lang::compile::{self, Request};
use rlhf_lang::diag::{Diagnostic, Level};
use rlhf_lang::source::Sources;
use rlhf_test_support::folder::{Folder, TEMPLATE};

use proptest::prelude::*;
use serde_json::json;

use super::data_cache::{self, DataCache, RowLoader};
use super::result_cache::ResultCache;
use super::rule::reward_trial::{self, Trial, TrialWorkers};
use super::view::View;
use super::{Extent, Scripts, Session};

/// The diagnostics of the compiler and of the checks, for a program in a folder.
trait Check {
    fn check_rows(&self, session: &mut Session, program: &str, extent: Extent) -> (Sources, Vec<Diagnostic>);

    fn check(&self, program: &str) -> (Sources, Vec<Diagnostic>) {
        let mut session = Session::with(ResultCache::at(None), Scripts::Run);
        self.check_in(&mut session, program)
    }

    fn check_in(&self, session: &mut Session, program: &str) -> (Sources, Vec<Diagnostic>) {
        self.check_rows(session, program, Extent::Head)
    }
}

impl Check for Folder {
    fn check_rows(&self, session: &mut Session, program: &str, extent: Extent) -> (Sources, Vec<Diagnostic>) {
        let compiled = compile::compile(&Request { name: "p.rlhf", text: program, overrides: &[], load: &|_| None });
        let mut sources = compiled.sources;
        let mut diagnostics = compiled.diagnostics;
        if let Some(graph) = &compiled.graph {
            diagnostics.extend(session.check(graph, self.path(), extent, &mut sources, &()));
        }
        // Whether a comment has an effect is only known with the data.
        diagnostics.retain(|d| d.code != "L008");
        (sources, diagnostics)
    }
}

const PROGRAM: &str = "data rows = jsonl(\"rows.jsonl\") { question: text, answer: text }\n\
model policy = causal(\"model\", optim: adamw(1e-5))\n\
\n\
step over rows[B: 1], iterations: 1 {\n  \
  told = answer(chat(question), answer)[W: ..4]\n  \
  train policy { minimize -mean(logp(policy, told)) }\n\
}\n";

fn codes(diagnostics: &[Diagnostic]) -> Vec<&str> {
    diagnostics.iter().map(|d| d.code.as_str()).collect()
}

#[test]
fn cached_finding_follows_program_edits() {
    let folder = Folder::new();
    folder.write("rows.jsonl", "{\"question\": \"2 + 3 =\", \"answer\": \"It is five.\"}\n");
    let mut session = Session::with(ResultCache::at(Some(folder.path().join("cache"))), Scripts::Run);

    let (sources, diagnostics) = folder.check_in(&mut session, PROGRAM);
    assert_eq!(codes(&diagnostics), ["D303"]);
    let span = diagnostics[0].span().expect("a place");
    assert_eq!(sources.get(span.file).slice(span), "W: ..4");

    // The tokenizer is not even read: the finding is cached.
    let moved = format!("// a line more\n{}", PROGRAM.replace("1e-5", "2e-5"));
    let mut next = Session::with(ResultCache::at(Some(folder.path().join("cache"))), Scripts::Run);
    let (_, later) = folder.check_in(&mut next, &moved);
    assert!(next.tokenizers.is_empty());
    assert_eq!(later[0].message, diagnostics[0].message);
    assert_eq!(later[0].span().map(|s| s.lo), Some(span.lo + 15));

    // A different limit has a different cache key.
    let (_, wide) = folder.check_in(&mut next, &PROGRAM.replace("..4", "..40"));
    assert!(wide.is_empty(), "{wide:#?}");
    assert_eq!(next.tokenizers.len(), 1);
}

#[test]
fn cache_is_invalidated_by_changed_data_or_template() {
    let folder = Folder::new();
    folder.write("rows.jsonl", "{\"question\": \"2\", \"answer\": \"5\"}\n");
    let mut session = Session::with(ResultCache::at(None), Scripts::Run);
    assert!(folder.check_in(&mut session, PROGRAM).1.is_empty());

    folder.write("rows.jsonl", "{\"question\": \"2\", \"answer\": \"It is five.\"}\n");
    assert_eq!(codes(&folder.check_in(&mut session, PROGRAM).1), ["D303"]);

    std::fs::remove_file(folder.path().join("model/chat_template.jinja")).expect("it was there");
    let diagnostics = folder.check_in(&mut session, PROGRAM).1;
    assert_eq!(codes(&diagnostics), ["D310", "D303"]);
}

#[test]
fn clean_rows_are_cached_until_file_or_batch_changes() {
    let folder = Folder::new();
    folder.write("rows.jsonl", "{\"question\": \"2\", \"answer\": \"5\"}\n");
    let session = || Session::with(ResultCache::at(Some(folder.path().join("cache"))), Scripts::Run);
    assert!(folder.check_in(&mut session(), PROGRAM).1.is_empty());

    let mut next = session();
    assert!(folder.check_in(&mut next, PROGRAM).1.is_empty());
    assert!(next.data_cache.tables.is_empty());

    let larger = PROGRAM.replace("[B: 1]", "[B: 2]");
    assert_eq!(codes(&folder.check_in(&mut next, &larger).1), ["D314"]);
    // Findings about rows are not cached: the next command reports them again.
    assert_eq!(codes(&folder.check_in(&mut session(), &larger).1), ["D314"]);
    folder.write("rows.jsonl", "{\"question\": \"2\"}\n");
    assert_eq!(codes(&folder.check_in(&mut session(), PROGRAM).1), ["D301"]);
}

#[test]
fn unread_input_is_only_a_warning_in_an_older_run() {
    let folder = Folder::new();
    let rows = [json!({"question": "2", "answer": "5", "audio": "a.wav"}), json!({"question": " ", "answer": "5"})];
    folder.write("rows.jsonl", &format!("{}\n{}\n", rows[0], rows[1]));

    for (is_older, level) in [(false, Level::Error), (true, Level::Warning)] {
        let compiled = compile::compile(&Request { name: "p.rlhf", text: PROGRAM, overrides: &[], load: &|_| None });
        let mut sources = compiled.sources;
        let mut graph = compiled.graph.expect("the program compiles");
        graph.data[0].options.predates_message_check = is_older;

        let mut session = Session::with(ResultCache::at(None), Scripts::Run);
        let mut found = session.check(&graph, folder.path(), Extent::Head, &mut sources, &());
        found.extend(rlhf_data::unread_parts::check(&graph.data[0], &[], &["more.csv".to_string()]));
        for code in ["D326", "D333", "D339"] {
            assert!(found.iter().any(|d| d.code == code && d.level == level), "{code}: {found:#?}");
        }
    }
}

#[test]
fn missing_checkpoint_skips_tokenizer_rules() {
    let folder = Folder::new();
    folder.write("rows.jsonl", "{\"question\": \"2\", \"answer\": \"It is five.\"}\n");
    let program = PROGRAM.replace("\"model\"", "\"nobody/nothing\"");
    assert!(folder.check(&program).1.is_empty());
}

#[test]
fn context_overflow_is_found_in_concatenated_prompt() {
    let folder = Folder::new();
    folder.write("rows.jsonl", "{\"question\": \"2\", \"answer\": \"5\"}\n");
    folder.write("model/config.json", "{\"max_position_embeddings\": 30}");
    let program = PROGRAM.replace("chat(question)", "\"A long instruction goes before it: \" + question");
    let (_, diagnostics) = folder.check(&program);
    assert_eq!(codes(&diagnostics), ["M119"]);
    assert_eq!(diagnostics[0].message, "row 1: the prompt and `answer` exceed `policy`'s 30 positions");
}

#[test]
fn reward_trial_reports_failure_unless_scripts_are_disabled() {
    let folder = Folder::new();
    folder.write("rows.jsonl", "{\"question\": \"2\", \"answer\": \"5\"}\n");
    folder.write("exact.py", "def score(response, answer):\n    return 1 / (len(answer) - 1)\n");
    let program = "data rows = jsonl(\"rows.jsonl\") { question: text, answer: text }\n\
        model policy = causal(\"model\", optim: adamw(1e-5))\n\
        reward exact(response: text, answer: text) -> float = python(\"exact.py:score\")\n\
        step over rows[B: 1], iterations: 1 {\n\
        roll = generate(policy, chat(question), temperature: 1)[G: 2, T: ..4]\n\
        r = exact(roll.text, answer)\n\
        train policy { minimize -mean((r - mean(r, G)) * logp(policy, roll)) }\n}\n";

    let (_, diagnostics) = folder.check(program);
    let d = diagnostics.iter().find(|d| d.code == "R403").expect("the reward divides by zero");
    assert_eq!(d.level, Level::Error);
    assert_eq!(
        d.message,
        "with `answer` as the response, `exact` failed on row 1: line 2, ZeroDivisionError: division by zero"
    );

    let mut editor = Session::with(ResultCache::at(None), Scripts::LeaveOut);
    let (_, diagnostics) = folder.check_in(&mut editor, program);
    assert!(diagnostics.iter().all(|d| d.code != "R403"), "{diagnostics:#?}");
}

const SCORED: &str = "data rows = jsonl(\"rows.jsonl\") { question: text, answer: text }\n\
    model policy = causal(\"model\", optim: adamw(1e-5))\n\
    reward exact(response: text, answer: text) -> float = python(\"exact.py:score\")\n\
    step over rows[B: 1], iterations: 1 {\n\
    roll = generate(policy, chat(question), temperature: 1)[G: 2, T: ..4]\n\
    r = exact(roll.text, answer)\n\
    train policy { minimize -mean((r - mean(r, G)) * logp(policy, roll)) }\n}\n";

#[test]
fn reward_trial_repeats_when_imported_module_changes() {
    for (module, import) in [
        ("rules/of/the/game.py", "from rules.of.the.game import score"),
        ("lib/hidden.py", "sys.path.insert(0, os.path.dirname(__file__) + '/lib')\nfrom hidden import score"),
    ] {
        let folder = Folder::new();
        folder.write("rows.jsonl", "{\"question\": \"2\", \"answer\": \"5\"}\n");
        folder.write("exact.py", &format!("import os, sys\nsys.dont_write_bytecode = True\n{import}\n"));

        let mut session = Session::with(ResultCache::at(None), Scripts::Run);
        for (result, expected) in [("0", true), ("1.0", false)] {
            folder.write(module, &format!("def score(response, answer): return {result}\n"));
            let (_, diagnostics) = folder.check_in(&mut session, SCORED);
            assert_eq!(codes(&diagnostics).contains(&"D313"), expected, "{diagnostics:#?}");
        }
    }
}

#[test]
fn reward_trial_repeats_when_a_quoted_script_of_a_command_changes() {
    let folder = Folder::new();
    folder.write("rows.jsonl", "{\"question\": \"2\", \"answer\": \"5\"}\n");
    let program = SCORED.replace(r#"python("exact.py:score")"#, r#"command("sh 'my score.sh'")"#);
    assert_ne!(program, SCORED);

    let mut session = Session::with(ResultCache::at(None), Scripts::Run);
    for (result, expected) in [("0", true), ("1.0", false)] {
        folder.write("my score.sh", &format!("while read -r call; do echo {result}; done\n"));
        let (_, diagnostics) = folder.check_in(&mut session, &program);
        assert_eq!(codes(&diagnostics).contains(&"D313"), expected, "{diagnostics:#?}");
    }
}

#[test]
fn reward_trial_ignores_identifier_columns() {
    for (column, is_tried) in [("result", true), ("seed", false), ("task_id", false)] {
        let folder = Folder::new();
        folder.write("rows.jsonl", &format!("{{\"question\": \"2\", \"{column}\": \"5\"}}\n"));
        folder.write("exact.py", &format!("def score(response, {column}): return 0\n"));
        let mut session = Session::with(ResultCache::at(None), Scripts::Run);
        let (_, diagnostics) = folder.check_in(&mut session, &SCORED.replace("answer", column));
        assert_eq!(codes(&diagnostics).contains(&"D313"), is_tried, "{diagnostics:#?}");
    }
}

#[test]
fn reward_trial_is_inconclusive_without_python() {
    let folder = Folder::new();
    folder.write("rows.jsonl", "{\"question\": \"2\", \"answer\": \"5\"}\n");
    folder.write("exact.py", "def score(response, answer): return 0\n");

    let compiled = compile::compile(&Request { name: "p.rlhf", text: SCORED, overrides: &[], load: &|_| None });
    let graph = compiled.graph.expect("the program is right");
    let view = View::of(&graph, folder.path());
    let located = data_cache::locate(&graph.data[0], folder.path(), Extent::Head);
    let files = [located.expect("the file is there")];
    let mut data_cache = DataCache::default();

    let trial = reward_trial::check(
        &view,
        &view.scorings[0],
        &TrialWorkers::new(&graph.rewards[0], folder.path(), &|| "no-such-python".into()),
        &mut RowLoader::new(&mut data_cache, &files),
        Extent::Head,
        std::time::Duration::ZERO,
    );
    assert!(matches!(&trial, Trial::Inconclusive(hint) if hint.code == "D323"), "{trial:?}");
}

#[test]
fn session_keeps_only_rows_and_tokenizers_of_last_check() {
    let folder = Folder::new();
    folder.write("rows.jsonl", "{\"question\": \"2\", \"answer\": \"5\"}\n");
    folder.write("more.jsonl", "{\"question\": \"3\", \"answer\": \"5\"}\n");
    let mut session = Session::with(ResultCache::at(None), Scripts::Run);

    for (rows, model) in [("rows", "model"), ("more", "other"), ("more", "none")] {
        std::fs::create_dir_all(folder.path().join("none")).expect("a folder");
        let program =
            PROGRAM.replace("rows.jsonl", &format!("{rows}.jsonl")).replace("\"model\"", &format!("\"{model}\""));
        folder.check_in(&mut session, &program);
        let tables: Vec<String> =
            session.data_cache.tables.keys().map(|key| key.paths[0].display().to_string()).collect();
        assert!(tables.len() == 1 && tables[0].ends_with(&format!("{rows}.jsonl")), "{tables:?}");
        let all = session.tokenizers.keys().all(|(f, _)| f.folder.ends_with(model));
        assert!(all && session.tokenizers.len() <= 1);
    }
}

#[test]
fn eval_overlap_check_counts_evaluation_rows_that_are_trained_on() {
    let folder = Folder::new();
    let row = |n: u32| format!("{{\"question\": \"{n}\", \"answer\": \"5\"}}\n");
    folder.write("rows.jsonl", &(0..10).map(row).collect::<String>());
    folder.write("held.jsonl", &(7..12).map(row).collect::<String>());
    let program = format!(
        "{}\neval every 1 over held {{\n  \
         best = generate(policy, chat(question), temperature: 0)[S: ..4]\n  \
         log accuracy: mean(if best.text == answer then 1 else 0)\n}}\n",
        PROGRAM.replacen(
            "model policy",
            "data held = jsonl(\"held.jsonl\") { question: text, answer: text }\nmodel policy",
            1,
        )
    );

    let (sources, diagnostics) = folder.check(&program);
    assert_eq!(codes(&diagnostics), ["M118"]);
    assert_eq!(diagnostics[0].level, rlhf_lang::diag::Level::Hint);
    assert_eq!(
        diagnostics[0].message,
        "3 of 5 held-out rows (`held.jsonl`) have a prompt that is also in the training data (`rows.jsonl`)"
    );
    assert!(diagnostics[0].help.as_ref().is_some_and(|h| h.contains("row 1")));
    let span = diagnostics[0].span().expect("a place");
    assert_eq!(sources.get(span.file).slice(span), "\"held.jsonl\"");
}

#[test]
fn eval_overlap_check_ignores_equal_answers_to_different_questions() {
    let folder = Folder::new();
    let rows = |names: [u32; 3]| {
        let row = |n| format!("{{\"question\": \"{n}\", \"prompt\": \"{n}\", \"answer\": \"5\"}}\n");
        names.map(row).concat()
    };
    folder.write("rows.jsonl", &rows([1, 2, 3]));
    folder.write("held.jsonl", &rows([7, 8, 9]));
    let over = |column: &str| {
        format!(
            "{}\neval every 1 over held {{\n  \
             best = generate(policy, chat({column}), temperature: 0)[S: ..4]\n  \
             log accuracy: mean(if best.text == answer then 1 else 0)\n}}\n",
            PROGRAM.replacen(
                "model policy",
                &format!("data held = jsonl(\"held.jsonl\") {{ {column}: text, answer: text }}\nmodel policy"),
                1,
            )
        )
    };

    for column in ["question", "prompt"] {
        let (_, diagnostics) = folder.check(&over(column));
        assert!(diagnostics.is_empty(), "{column}: {diagnostics:#?}");
    }
}

#[test]
fn exponentially_growing_prompt_is_not_evaluated() {
    let folder = Folder::new();
    folder.write("rows.jsonl", "{\"question\": \"2\", \"answer\": \"5\"}\n");
    let lines: String = (0..40).map(|i| format!("  t{} = t{i} + t{i}\n", i + 1)).collect();
    let program = PROGRAM
        .replace("  told", &format!("  t0 = question + \".\"\n{lines}  told"))
        .replace("chat(question)", "t40")
        .replace("..4", "..40");
    assert_eq!(codes(&folder.check(&program).1), ["D323"]);
}

#[test]
fn template_markers_are_searched_in_every_row() {
    let folder = Folder::new();
    let row = |q: &str| json!({"question": q, "answer": "5"}).to_string() + "\n";
    let rows: String = ["2<|end|>", "<|start|>2<|end|>", "2"].map(row).concat();
    folder.write("rows.jsonl", &rows);
    let (_, diagnostics) = folder.check(&PROGRAM.replace("..4", "..40"));
    let d = diagnostics.iter().find(|d| d.code == "D309");
    let message = &d.expect("two rows have a mark").message;
    assert!(message.ends_with("(also in 1 more row)"), "{message}");
}

#[test]
fn missing_column_is_reported_for_csv_and_json() {
    let folder = Folder::new();
    folder.write("rows.csv", "question,anwser\n2,5\n");
    folder.write("rows.json", "[{\"question\": \"2\", \"anwser\": \"5\"}]");

    for (format, message) in [
        ("csv", "`rows.csv` has no column `answer` (row 1 (line 2) has `question`, `anwser`)"),
        ("json", "`rows.json` has no column `answer` (row 1 has `question`, `anwser`)"),
    ] {
        let program =
            PROGRAM.replacen("jsonl(", &format!("{format}("), 1).replace("rows.jsonl", &format!("rows.{format}"));
        let (_, diagnostics) = folder.check(&program);
        assert_eq!(codes(&diagnostics), ["D301"], "{format}: {diagnostics:#?}");
        assert_eq!(diagnostics[0].message, message);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// Any data and any template give diagnostics whose spans are in the program.
    #[test]
    fn check_never_panics_on_arbitrary_data_and_templates(
        cells in prop::collection::vec((".{0,20}", ".{0,20}"), 0..6),
        role in "[a-z]{0,9}",
        template in "(\\{%-? |\\{\\{ |messages|\\[0\\]|\\.content| -?%\\}|\\}\\}|if |endif|[a-z ]){0,8}",
        broken in any::<bool>(),
    ) {
        let folder = Folder::new();
        let rows: String = cells
            .iter()
            .map(|(q, a)| json!({"question": q, "answer": a}).to_string() + "\n")
            .collect();
        folder.write("rows.jsonl", &rows);
        if broken {
            folder.write("model/chat_template.jinja", &template);
        }
        let (sources, diagnostics) = folder.check(PROGRAM);

        let talks: String = cells
            .iter()
            .map(|(q, a)| json!({"talk": [{"role": role, "content": q}], "answer": a}).to_string() + "\n")
            .collect();
        folder.write("rows.jsonl", &talks);
        let (_, more) = folder.check(&conversations::over_chats());

        for d in diagnostics.iter().chain(&more) {
            let span = d.span().expect("a place");
            prop_assert!(span.range().end <= sources.get(span.file).text.len() + 20, "{d:?}");
            prop_assert!(!d.message.contains('\n'), "{}", d.message);
        }
    }
}
