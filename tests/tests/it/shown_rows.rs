//! What `check`, a run and its report say about the user's file, and whether their advice works.

use rlhf_test_support::{Ran, Scene, root, variable};
use serde_json::{Value, json};

fn check(scene: &Scene, program: &str, words: &[&str]) -> Ran {
    scene.rlhf(&[&["check", program, "base=./model", "batch=1"], words].concat())
}

/// The JSON lines of a check that shows one row.
fn events(scene: &Scene, program: &str, words: &[&str]) -> Vec<Value> {
    let ran = check(scene, program, &[words, &["--show-rows=1", "--format=json"]].concat());
    ran.out.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[test]
fn show_rows_flag_prints_the_output_shown_in_the_guide() {
    let guide = std::fs::read_to_string(root().join("docs/guides/data.md")).unwrap();
    let blocks = Vec::from_iter(guide.split("```text\n").skip(1).map(|block| block.split("```").next().unwrap()));
    let scene = Scene::with(&[("mine.csv", blocks[0])]);

    let base = format!("base={}", variable("RLHF_SMOLLM2"));
    let ran = scene.rlhf(&["check", "sft", "demos=mine.csv", &base, "batch=1", "--show-rows", "1"]);
    let printed = ran.out + &ran.err;
    assert!(printed.starts_with(blocks[1]), "{printed}");
}

#[test]
fn run_reports_ignored_fields_of_late_rows_and_shows_the_first_row() {
    let mut row = json!({"messages": [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "<b>"}]});
    let first_rows = format!("{row}\n").repeat(300);
    row["source"] = "web".into();
    row["messages"][1]["score"] = 0.5.into();
    let scene = Scene::with(&[("rows.jsonl", &format!("{first_rows}{row}\n"))]);

    let ran = scene.train(&["sft", "demos=rows.jsonl", "base=./model", "limit=16", "steps=2", "--out", "run"]);
    assert!(
        ran.out.contains("format: messages; columns read: `messages`; ignored: `source`, `messages[].score`\n"),
        "{}",
        ran.out
    );

    assert!(check(&scene, "sft", &["demos=rows.jsonl", "limit=16", "--all-rows"]).err.contains("ignored: `source`"));

    scene.rlhf(&["report", "run"]);
    assert!(scene.read("run/report.html").contains("assistant\n<mark>&lt;b&gt;"));
}

#[test]
fn suggested_token_limit_fits_both_chosen_and_rejected() {
    let scene = Scene::with(&[("rows.csv", "prompt,chosen,rejected\nHi,Hello you,Go away from here\n")]);
    let first = &events(&scene, "dpo", &["pairs=rows.csv", "limit=4", "truncate_long=true"])[0];
    let advice = first["help"].as_str().unwrap().split('`').nth(1).unwrap();
    assert_eq!(advice, "limit=18");

    let ran = check(&scene, "dpo", &["pairs=rows.csv", advice]);
    assert!(ran.err.contains("no problems"), "{}", ran.err);
}

#[test]
fn suggested_column_setting_resolves_an_ambiguous_file() {
    let scene = Scene::with(&[("rows.csv", "Problem,Solution,Answer\n1+1,It is 2,2\n")]);
    let error = &events(&scene, "sft", &["demos=rows.csv", "limit=16"])[0];
    let advice = error["help"].as_str().unwrap().split('`').nth(1).unwrap();

    let ran = check(&scene, "sft", &["demos=rows.csv", "limit=16", advice, "--show-rows=1"]);
    assert!(ran.out.contains("⟦It is 2") && ran.err.contains("ignored: `Answer`"), "{}{}", ran.out, ran.err);
}

#[test]
fn arguments_as_json_text_are_rendered_as_an_object() {
    let template = root().join("interpreter/text/tests/fixtures/templates/own-tagged.jinja");
    let template = format!("template={}", template.display());
    let shown = |arguments: Value| {
        let call = json!({"type": "function", "function": {"name": "find", "arguments": arguments}});
        let row = json!({"messages": [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "", "tool_calls": [call]}]});
        let scene = Scene::with(&[("rows.jsonl", &row.to_string())]);
        check(&scene, "sft", &["demos=rows.jsonl", "limit=128", &template, "--show-rows=1"])
    };

    assert!(shown(json!(r#"{"city":"Oslo"}"#)).out.contains(r#"{"city": "Oslo"}"#));
    assert!(shown(json!("city=Oslo")).err.contains("no JSON object"));
}

#[test]
fn text_file_has_a_row_per_line_and_may_hold_rendered_turns() {
    let scene = Scene::with(&[
        ("rows.txt", "a<|im_end|>b<|im_end|>\r\n\r\nc\r\n"),
        ("table.txt", "prompt\tcompletion\na\tb\n"),
    ]);
    let lines = events(&scene, "sft", &["demos=rows.txt", "limit=64"]);
    assert_eq!((&lines[0]["form"], &lines[0]["rows"]), (&json!("plain text"), &json!(2)), "{lines:?}");

    assert!(check(&scene, "sft", &["demos=table.txt", "limit=64"]).err.contains("looks like a row of a table"));
}

#[test]
fn table_from_python_is_named_in_place_of_its_file() {
    let file = "from-python/demos-0123456789ab.jsonl";
    let scene = Scene::with(&[(file, r#"{"promt": "a", "completion": "b"}"#)]);
    let error = &events(&scene, "sft", &[&format!("demos={}", scene.path(file).display()), "limit=16"])[0];

    assert!(error["message"].as_str().unwrap().starts_with("the table `demos` has no column `prompt`"), "{error}");
    assert!(error["help"].as_str().unwrap().contains(r#"`params={"demos.prompt": "promt"}`"#), "{error}");
}

#[test]
fn run_names_an_empty_answer_that_check_has_not_reached() {
    let scene = Scene::with(&[("rows.csv", &format!("question,answer\n{}a,\n", "a,b\n".repeat(299)))]);
    let ran = scene.train(&["sft", "demos=rows.csv", "base=./model", "limit=16", "batch=100", "--no-save"]);
    assert!(ran.out.contains("1 row with a blank answer, row 300 of"), "{}", ran.out);
}

#[test]
fn advice_for_a_shipped_program_names_a_setting() {
    let row = json!({"prompt": "a", "completion": "b", "tools": [{"type": "function", "function": {"name": "f"}}]});
    let scene = Scene::with(&[("rows.jsonl", &row.to_string())]);
    let warning = &events(&scene, "sft", &["demos=rows.jsonl", "limit=16"])[0];
    assert!(warning["help"].as_str().unwrap().contains("`template=`"), "{warning}");
}

#[test]
fn settings_choose_the_parts_of_a_prompt() {
    let scene =
        Scene::with(&[("rows.csv", "System,Tools,persona,question,context,answer\nLinux,hammer,Pirate,Q,C,A\n")]);
    let shown =
        |words: &[&str]| check(&scene, "sft", &[&["demos=rows.csv", "limit=16", "--show-rows=1"], words].concat());

    let mapped = shown(&["demos.system=persona", "demos.input=context"]);
    assert!(mapped.out.contains("system\nPirate") && mapped.out.contains("user\nQ\nC"), "{}{}", mapped.out, mapped.err);
    assert!(
        mapped.err.contains("ignored: `System`, `Tools`\n") && mapped.err.contains("no problems"),
        "{}",
        mapped.err
    );

    let without = shown(&["demos.system=none"]);
    assert!(without.out.contains("⟦A") && !without.out.contains("Linux"), "{}{}", without.out, without.err);
}

#[test]
fn texts_that_repeat_their_prompt_are_refused_if_most_rows_do() {
    for (answer, repeating, is_refused) in
        [("Name a pet. A cat.", 3, true), ("Human: Name a pet. AI: A cat.", 3, true), ("Name a pet. A cat.", 2, false)]
    {
        let row = |at| format!("Name a pet.,{},No.\n", if at < repeating { answer } else { "A cat." });
        let scene =
            Scene::with(&[("rows.csv", &format!("prompt,chosen,rejected\n{}", String::from_iter((0..4).map(row))))]);

        let said = check(&scene, "dpo", &["pairs=rows.csv", "limit=64"]).err;
        assert_eq!(said.contains("`chosen` repeats the prompt in 3 of"), is_refused, "{said}");
        assert_eq!(said.contains("1 error"), is_refused, "{said}");
    }
}

#[test]
fn answers_that_begin_with_the_words_of_their_prompt_are_kept() {
    let term = |at| json!({"prompt": "Photosynthesis", "completion": if (8..48).contains(&at) { "Photosynthesis is useful." } else { "No." }});
    let terms = String::from_iter((0..120).map(|at| format!("{}\n", term(at))));
    let ran = check(&Scene::with(&[("rows.jsonl", &terms)]), "sft", &["demos=rows.jsonl"]);
    assert!(!ran.err.contains("repeats the prompt"), "{}", ran.err);

    let pair = json!({"question": "学习编程的方法", "chosen": "学习编程的方法如下：练习", "rejected": "学习编程的方法如下：放弃"});
    let ran = check(&Scene::with(&[("rows.jsonl", &pair.to_string())]), "dpo", &["pairs=rows.jsonl", "--show-rows=1"]);
    assert!(ran.out.contains("user\n学习编程的方法"), "{}{}", ran.out, ran.err);
}

#[test]
fn repeated_prompts_are_told_from_mentions() {
    let is_refused = |program: &str, source: &str, row: &dyn Fn(usize) -> Value| {
        let rows = String::from_iter((0..40).map(|at| format!("{}\n", row(at))));
        let ran = check(&Scene::with(&[("rows.jsonl", &rows)]), program, &[&format!("{source}=rows.jsonl")]);
        ran.err.contains("repeats the prompt")
    };

    for (answer, expected) in [
        ("Question: Name a pet.\nAnswer: A cat.", true),
        ("Below is a task.\n\n### Instruction:\nName a pet.\n\n### Response:\nA cat.", true),
        ("Name a pet...", false),
        ("You said \"Name a pet.\" A cat.", false),
        ("<think>\nName a pet.\nIdea: cats.</think>A cat.", false),
        ("# Name a pet.\n\nA cat.", false),
    ] {
        let row = |at: usize| json!({"prompt": "Name a pet.", "completion": if at < 20 { "A cat." } else { answer }});
        assert_eq!(is_refused("sft", "demos", &row), expected, "{answer}");
    }
    let history = |_| json!({"history": [["Hi", "Ho"]], "instruction": "Name a pet.", "output": "Name a pet. A cat."});
    assert!(is_refused("sft", "demos", &history));

    // A quarter of the rows is too many only if it tells the sides apart.
    for (rejected_rows, expected) in [(0..0, true), (10..20, false)] {
        let text = |repeats: bool, answer: &str| format!("{}{answer}", if repeats { "Name a pet. " } else { "" });
        let row = |at: usize| json!({"prompt": "Name a pet.", "chosen": text(at < 10, "A cat."), "rejected": text(rejected_rows.contains(&at), "No.")});
        assert_eq!(is_refused("dpo", "pairs", &row), expected);
    }
}

#[test]
fn completion_that_repeats_its_prompt_is_a_whole_conversation() {
    let row =
        json!({"prompt": "Q", "chosen": [{"role": "user", "content": "Q"}, {"role": "assistant", "content": "A"}]});
    let scene = Scene::with(&[("rows.jsonl", &row.to_string())]);
    let words = ["demos=rows.jsonl", "limit=16", "demos.completion=chosen", "--show-rows=1"];
    assert_eq!(check(&scene, "sft", &words).out.matches("user\nQ").count(), 1);

    let twice = check(&scene, "sft", &[&words[..], &["demos.prompt=chosen"]].concat());
    assert!(twice.err.contains("is both the prompt") && twice.err.contains("1 error"), "{}", twice.err);
}
