//! Completion, mostly on text that does not parse.

use rlhf_lang::ide::Completion;

use super::{PROGRAM, document, marked};

/// Completions at the cursor mark `§` in a line that is inserted into the step of `PROGRAM`.
fn in_step(line: &str) -> Vec<Completion> {
    at_mark(&PROGRAM.replace("  log reward", &format!("  {line}\n  log reward")))
}

fn at_mark(text: &str) -> Vec<Completion> {
    let (text, at) = marked(text);
    document(&text).complete(at)
}

fn labels(offers: &[Completion]) -> Vec<&str> {
    offers.iter().map(|c| c.label.as_str()).collect()
}

/// The labels that are offered first: those of the lowest rank.
fn first(offers: &[Completion]) -> Vec<&str> {
    let rank = offers.first().map(|c| c.rank);
    let best = offers.iter().filter(|c| Some(c.rank) == rank);
    best.map(|c| c.label.as_str()).collect()
}

#[test]
fn completion_in_a_reduction_ranks_operand_axes_first() {
    assert_eq!(first(&in_step("x = mean(ref, §)")), ["B", "G", "T"]);
    assert_eq!(first(&in_step("x = mean(ref, §")), ["B", "G", "T"]);
    assert_eq!(first(&in_step("x = mean(r, §)")), ["B", "G"]);
    assert_eq!(first(&in_step("x = mean(r * 2, §)")), ["B", "G"]);
    assert_eq!(first(&in_step("x = mean(mean(ref, T), §)")), ["B", "G"]);
    assert_eq!(first(&in_step("x = mean(ref, [B, §])")), ["G", "T"]);
    assert_eq!(first(&in_step("x = mean(ref, [B, §")), ["G", "T"]);
    assert_eq!(first(&in_step("x = at_last(r, §")), ["T"]);
}

#[test]
fn completion_in_an_axis_list_offers_only_axes() {
    assert_eq!(labels(&in_step("x = mean(ref, [§])")), ["B", "G", "T"]);
}

#[test]
fn completion_of_an_axis_argument_offers_axes() {
    assert_eq!(first(&in_step("x = group_relative(r, §)")), ["B", "G"]);
    assert_eq!(first(&in_step("x = half(r, ref, §")), ["B", "G"]);
}

#[test]
fn completion_in_a_call_offers_unused_labels() {
    let offers = in_step("x = generate(policy, question, temperature: 1, §)[S: ..8]");
    let offered = labels(&offers);
    assert!(offered.contains(&"top_p") && offered.contains(&"stop"));
    assert!(!offered.contains(&"temperature") && !offered.contains(&"prompt"));
    let top_p = offers.iter().find(|c| c.label == "top_p");
    assert_eq!(top_p.map(|c| c.insert.as_str()), Some("top_p: "));
    assert!(labels(&in_step("x = group_relative(r, G, §)")).contains(&"eps"));
    assert!(labels(&in_step("x = half(§, scale: 2)")).contains(&"y"));
    assert!(!labels(&in_step("x = half(§, scale: 2)")).contains(&"scale"));
}

#[test]
fn completion_in_an_expression_offers_names_in_scope() {
    let offers = in_step("x = §");
    let offered = labels(&offers);
    for name in ["roll", "ref", "adv", "question", "answer", "batch", "half", "k3", "exp"] {
        assert!(offered.contains(&name), "{name}: {offered:?}");
    }
    // Bound in `train`, in the function, and here.
    for name in ["lp", "d", "x"] {
        assert!(!offered.contains(&name), "{name}");
    }
    let r = offers.iter().find(|c| c.label == "r");
    assert_eq!(r.map(|c| c.detail.as_str()), Some("int[B, G]"));
}

#[test]
fn completion_of_a_library_function_adds_its_import() {
    let offers = in_step("x = cli§");
    let clipped = offers.iter().find(|c| c.label == "clipped").expect("offered");
    assert!(clipped.also[0].1.contains("use std.ppo { clipped }"));
    let offers = in_step("x = §");
    let k1 = offers.iter().find(|c| c.label == "k1").expect("offered");
    assert_eq!(k1.also[0].1, ", k1");
}

#[test]
fn completion_after_a_dot_offers_rollout_members() {
    assert_eq!(labels(&in_step("x = roll.§")), ["age", "answer", "finished", "given", "logp", "text", "thought"]);
    assert_eq!(labels(&in_step("x = roll.te§")), ["age", "answer", "finished", "given", "logp", "text", "thought"]);
    assert_eq!(labels(&in_step("x = mean(roll.§")), ["age", "answer", "finished", "given", "logp", "text", "thought"]);
    assert!(labels(&in_step("x = r.§")).is_empty());
    let offers = in_step("w = answer(chat(question), answer)[W: ..8]\n  x = w.§");
    assert_eq!(labels(&offers), ["answer", "finished", "text", "thought"]);
}

#[test]
fn completion_at_line_start_offers_keywords() {
    assert_eq!(labels(&in_step("§")), ["assert", "log", "next", "rows", "train"]);
    assert_eq!(labels(&in_step("tr§")), ["assert", "log", "next", "rows", "train"]);
    let text = PROGRAM.replace("    minimize", "    §\n    minimize");
    assert_eq!(labels(&at_mark(&text)), ["assert", "log", "minimize"]);
    let text = PROGRAM.replace("\nmodel anchor", "\n§\nmodel anchor");
    assert!(labels(&at_mark(&text)).contains(&"param"));
    assert!(labels(&at_mark("§")).contains(&"step"));
    assert!(labels(&at_mark("par§")).contains(&"param"));
    assert_eq!(labels(&at_mark("fn f(x: float) -> float {\n  §\n}\n")), ["return"]);
}

#[test]
fn completion_after_a_keyword_offers_its_operands() {
    assert_eq!(labels(&in_step("train §")), ["anchor", "policy"]);
    let text = PROGRAM.replace("step over sums", "step over §");
    assert_eq!(labels(&at_mark(&text)), ["held", "sums"]);
    let text = PROGRAM.replace("causal(base", "§(base");
    assert_eq!(labels(&at_mark(&text)), ["causal", "frozen", "scalar"]);
    let text = PROGRAM.replace("sums = jsonl(", "sums = §(");
    assert!(labels(&at_mark(&text)).contains(&"parquet"));
    let text = PROGRAM.replace("frozen(policy)", "frozen(policy, dtype: §)");
    assert_eq!(labels(&at_mark(&text)), ["bf16", "f32"]);
    let text = PROGRAM.replace("param batch: int", "param batch: §");
    assert!(labels(&at_mark(&text)).contains(&"int"));
}

#[test]
fn completion_in_use_offers_modules_and_functions() {
    assert!(labels(&at_mark("use §")).contains(&"std.kl"));
    assert!(labels(&at_mark("use std.§")).contains(&"kl"));
    let offers = at_mark("use std.kl { k1, § }\n");
    let offered = labels(&offers);
    assert!(offered.contains(&"k3") && !offered.contains(&"k1"));
    assert!(labels(&at_mark("use std.kl { §")).contains(&"k3"));
}

#[test]
fn completion_of_a_choice_offers_its_cases() {
    let text = PROGRAM.replace("\"hard\" | \"soft\" = \"soft\"", "\"hard\" | \"soft\" = §");
    let offers = at_mark(&text);
    assert_eq!(labels(&offers), ["hard", "soft"]);
    assert_eq!(offers[0].insert, "\"hard\"");
    let text = PROGRAM.replace("\"hard\" | \"soft\" = \"soft\"", "\"hard\" | \"soft\" = \"§\"");
    assert_eq!(at_mark(&text)[0].insert, "hard");
}

#[test]
fn completion_is_empty_in_comments_strings_and_new_names() {
    for line in ["// §", "x = contains(roll.text, \"§\")", "x = 1§"] {
        assert!(in_step(line).is_empty(), "{line}");
    }
    assert!(at_mark("param §").is_empty());
    assert!(at_mark("//! §").is_empty());
}

#[test]
fn completion_ignores_an_unclosed_bracket_in_an_earlier_statement() {
    let offers = in_step("x = mean(ref, [B,\n  y = §");
    assert!(labels(&offers).contains(&"ref"));
    assert!(labels(&offers).contains(&"exp"));
}

#[test]
fn completion_offers_environments_and_episode_members() {
    let with = |line: &str| {
        let program = PROGRAM.replace("  log reward", &format!("  {line}\n  log reward"));
        format!("{program}\n/// Its rules.\nenv game() = python(\"g.py:Game\", turns: 2)\n")
    };
    assert_eq!(first(&at_mark(&with("play = generate(policy, chat(question), with: §"))), ["game"]);

    let play = "play = generate(anchor, chat(question), with: game())[U: ..8]";
    let members = [
        "age",
        "answer",
        "chat",
        "failed",
        "finished",
        "given",
        "logp",
        "reward",
        "text",
        "thought",
        "turn",
        "turn_reward",
        "turns",
    ];
    assert_eq!(labels(&at_mark(&with(&format!("{play}\n  x = play.§")))), members);
    assert_eq!(labels(&at_mark("env game() = §")), ["openenv", "python"]);

    for (line, expected_doc) in
        [(play.replace("game", "ga§me"), "Its rules."), (format!("{play}\n  x = play.tur§ns"), "number of turns")]
    {
        let (text, at) = marked(&with(&line));
        assert!(document(&text).hover(at).is_some_and(|hover| hover.doc.contains(expected_doc)), "{line}");
    }
}
