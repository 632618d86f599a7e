//! `check --fix` and `new`, which write programs, and the output of `check`, `graph`, `doc` and `explain`.

use std::fs::File;
use std::os::unix::fs::PermissionsExt;

use rlhf_test_support::scripted::PROGRAM;
use rlhf_test_support::{Scene, ran};
use serde_json::Value;

#[test]
fn check_fix_applies_safe_fixes_and_reports_the_rest() {
    let scene = Scene::scripted();
    let wrong = PROGRAM
        .replace("temperature: 1", "temperature= 1")
        .replace("== answer then", "== answer && True then")
        .replace("mean(r)\n}", "mean(q)\n}");
    scene.write("wrong.rlhf", &wrong);
    let mode = std::fs::Permissions::from_mode(0o640);
    std::fs::set_permissions(scene.path("wrong.rlhf"), mode).expect("it is there");
    std::os::unix::fs::symlink("wrong.rlhf", scene.path("link.rlhf")).expect("a link");

    let ran = scene.rlhf(&["check", "--fix", "link.rlhf"]);
    assert_eq!(ran.code, 1, "{}", ran.err);
    assert!(ran.err.contains("link.rlhf: 3 problems fixed"), "{}", ran.err);
    assert!(ran.err.contains("link.rlhf: 1 error"), "{}", ran.err);

    let right = PROGRAM.replace("== answer then", "== answer and true then").replace("mean(r)\n}", "mean(q)\n}");
    assert_eq!(scene.read("wrong.rlhf"), right);
    let link = scene.path("link.rlhf").symlink_metadata();
    assert!(link.expect("it is there").is_symlink());
    let metadata = scene.path("wrong.rlhf").metadata().expect("it is there");
    assert_eq!(metadata.permissions().mode() & 0o777, 0o640);

    let ran = scene.rlhf(&["check", "--fix", "wrong.rlhf"]);
    assert!(!ran.err.contains("fixed"), "{}", ran.err);
}

#[test]
fn check_fix_changes_only_the_named_files() {
    let scene = Scene::scripted();
    let library = "fn twice(x: float[..]) -> float[..] = 2 ** x\n";
    scene.write("mine.rlhf", library);
    let program = PROGRAM
        .replace("data sums", "use \"mine.rlhf\" { twice }\n\ndata sums")
        .replace("log reward: mean(r)", "log reward: mean(twice(r))");
    scene.write("sums.rlhf", &program);

    scene.rlhf(&["check", "--fix", "sums.rlhf"]);
    assert_eq!(scene.read("mine.rlhf"), library);

    let ran = scene.rlhf(&["check", "--fix", "sums.rlhf", "mine.rlhf"]);
    assert_eq!(ran.code, 0, "{}", ran.err);
    assert!(ran.err.contains("mine.rlhf: 1 problem fixed"), "{}", ran.err);
    assert_eq!(scene.read("mine.rlhf"), library.replace("**", "^"));
    assert_eq!(scene.read("sums.rlhf"), program);
}

#[test]
fn check_fix_refuses_a_shipped_program() {
    let scene = Scene::scripted();
    let ran = scene.rlhf(&["check", "--fix", "grpo"]);
    assert_eq!(ran.code, 2, "{}", ran.err);
    assert!(ran.err.contains("rlhf new mine.rlhf --from grpo"), "{}", ran.err);
}

#[test]
fn check_continues_after_a_missing_file() {
    let scene = Scene::scripted();
    let ran = scene.rlhf(&["check", "sums.rlhf", "nothing.rlhf", "sums.rlhf"]);
    assert_eq!(ran.code, 2, "{}", ran.err);
    assert_eq!(ran.err.matches("no problems").count(), 2, "{}", ran.err);
    assert!(ran.err.contains("no file `nothing.rlhf`"), "{}", ran.err);
}

#[test]
fn duplicate_param_is_refused_with_both_values() {
    let scene = Scene::scripted();
    for verb in ["check", "run", "graph"] {
        let ran = scene.rlhf(&[verb, "sums.rlhf", "batch=1", "batch=2"]);
        assert_eq!(ran.code, 2, "{}", ran.err);
        assert!(ran.err.contains("`batch` is given twice: `batch=1` and `batch=2`"), "{}", ran.err);
    }
}

#[test]
fn github_format_prints_one_command_per_diagnostic() {
    let scene = Scene::scripted();
    scene.write("bad.rlhf", &PROGRAM.replace("mean(r)\n}", "mean(rr)\n}"));
    let ran = scene.rlhf(&["check", "bad.rlhf", "--format", "github"]);
    assert_eq!(ran.code, 1, "{}", ran.err);
    let start = "::error file=bad.rlhf,line=20,col=20,endLine=20,endColumn=22,title=E010 unknown-name::";
    assert!(ran.out.starts_with(start), "{}", ran.out);
    assert_eq!(ran.out.lines().count(), 1);
}

#[test]
fn check_truncates_a_long_line_around_the_error() {
    let scene = Scene::scripted();
    let text = "a".repeat(1500);
    let long = format!("mean(if answer == \"{text}\" then rr else 0 * {}1)\n}}", " ".repeat(900));
    scene.write("bad.rlhf", &PROGRAM.replace("mean(r)\n}", &long));

    let ran = scene.rlhf(&["check", "bad.rlhf"]);
    assert!(ran.err.contains("…aaa") && ran.err.contains("then rr else"), "{}", ran.err);
    assert!(ran.err.contains("bad.rlhf:20:1541"), "{}", ran.err);
    let wide = ran.err.lines().find(|l| l.chars().count() > 100);
    assert_eq!(wide, None);
}

#[test]
fn graph_shows_versions_axes_prompts_and_stop_conditions() {
    let scene = Scene::scripted();
    let program = PROGRAM.replace("question, temperature: 1", "\"Sum: \" + question, temperature: 1, stop: \"\\n\"");
    scene.write("sums.rlhf", &program);

    let text = scene.rlhf(&["graph", "sums.rlhf"]).out;
    for part in [
        "step, 3 iterations",
        "generate by policy@start, from \"Sum: \" + question",
        "stop \"\\n\"",
        "roll: tokens[B, G, T]",
        "policy@start after roll",
    ] {
        assert!(text.contains(part), "{part} is not in:\n{text}");
    }

    let mermaid = scene.rlhf(&["graph", "sums.rlhf", "--mermaid"]);
    assert_eq!(mermaid.code, 0, "{}", mermaid.err);
    for part in [
        "flowchart TB",
        "subgraph step[\"step\"]",
        "-. \"policy@start\" .->",
        "r: int[B, G]",
        "from #34;Sum: #34; + question",
    ] {
        assert!(mermaid.out.contains(part), "{part} is not in:\n{}", mermaid.out);
    }
    assert_eq!(scene.rlhf(&["graph", "sums.rlhf", "--mermaid", "--svg"]).code, 2);

    for form in ["--dot", "--svg"] {
        let drawn = scene.rlhf(&["graph", "sums.rlhf", form]).out;
        assert!(drawn.contains("policy@start") && drawn.contains("[B, G, T]"), "{drawn}");
    }
}

#[test]
fn graph_uses_the_singular_for_counts_of_one() {
    let scene = Scene::scripted();
    let program = PROGRAM.replace("iterations: 3", "iterations: 1");
    scene.write("sums.rlhf", &program);
    let text = scene.rlhf(&["graph", "sums.rlhf", "batch=1"]).out;
    assert!(text.contains("step, 1 iteration\n"), "{text}");
    assert!(text.contains("load 1 row of"), "{text}");
}

#[test]
fn stdout_fails_on_a_full_disk_but_not_on_a_closed_pipe() {
    let scene = Scene::scripted();
    if cfg!(target_os = "linux") {
        let full = File::options().write(true).open("/dev/full").expect("it can be opened");
        let output = scene.command(&["graph", "sums.rlhf"]).stdout(full).output();
        let ran = ran(output.expect("rlhf starts"));
        assert_eq!(ran.code, 1);
        assert!(ran.err.contains("standard output is incomplete"), "{}", ran.err);
    }

    let (reader, writer) = std::io::pipe().expect("a pipe");
    drop(reader);
    let output = scene.command(&["graph", "sums.rlhf"]).stdout(writer).output();
    let ran = ran(output.expect("rlhf starts"));
    assert_eq!((ran.code, ran.err.as_str()), (0, ""));
}

#[test]
fn doc_command_has_a_page_for_functions_modules_and_verbs() {
    let scene = Scene::scripted();
    let page = |words: &[&str]| {
        let ran = scene.rlhf(&[&["doc"], words].concat());
        assert_eq!(ran.code, 0, "{}", ran.err);
        ran.out
    };

    let k3 = page(&["k3"]);
    for part in [
        "fn k3(p: float[..], q: float[..], limit: float = 1e30, cap: float = 1e30) -> float[..]",
        "unbiased and non-negative.",
        "use std.kl { k3 }",
        "k3(p, q)",
    ] {
        assert!(k3.contains(part), "{part} is not in:\n{k3}");
    }
    assert_eq!(page(&["std.kl.k3"]), k3);

    let module = page(&["std.kl"]);
    assert!(module.contains("k1  ") && module.contains("k3  "), "{module}");
    let verb = page(&["generate"]);
    assert!(verb.contains("generate(") && verb.contains("greedy"), "{verb}");

    let overview = page(&[]);
    for part in ["std.grpo", "generate", "logp", "suffix_sum"] {
        assert!(overview.contains(part), "{part} is not in:\n{overview}");
    }

    let ran = scene.rlhf(&["doc", "genrate"]);
    assert_eq!(ran.code, 2);
    assert!(ran.err.contains("rlhf doc generate"), "{}", ran.err);
}

#[test]
fn explain_command_lists_the_codes_by_letter() {
    let scene = Scene::scripted();
    let ran = scene.rlhf(&["explain"]);
    assert_eq!(ran.code, 0, "{}", ran.err);
    let at = |part: &str| ran.out.find(part).unwrap_or_else(|| panic!("{part}"));
    assert!(at("E010  unknown-name") < at("M  mistakes in the training algorithm"));
    assert!(at("M  mistakes in the training algorithm") < at("M102  "));
    assert!(at("M102  ") < at("D301  missing-column"));

    let ran = scene.rlhf(&["explain", "E31"]);
    assert!(ran.code == 2 && ran.err.contains("`E031`"), "{}", ran.err);
}

#[test]
fn new_command_copies_a_shipped_program_and_names_the_data_it_expects() {
    let scene = Scene::scripted();
    let ran = scene.rlhf(&["new"]);
    assert!(ran.code == 0 && ran.out.contains("  grpo           Group"), "{}", ran.out);

    let ran = scene.rlhf(&["new", "mine", "--from", "grpo"]);
    assert_eq!(ran.code, 0, "{}", ran.err);
    assert!(ran.out.contains("mine.rlhf  a copy of grpo.rlhf"), "{}", ran.out);
    assert!(ran.out.contains("data/sums.jsonl  a copy of"), "{}", ran.out);
    let mut shipped = rlhf_shipped::algorithms().iter();
    let grpo = shipped.find(|(name, _)| *name == "grpo");
    assert_eq!(Some(scene.read("mine.rlhf").as_str()), grpo.map(|(_, t)| *t));

    scene.write("mine.rlhf", "edited");
    let ran = scene.rlhf(&["new", "mine.rlhf", "--from", "grpo"]);
    assert!(ran.code == 2 && ran.err.contains("already exists"), "{}", ran.err);
    assert_eq!(scene.read("mine.rlhf"), "edited");

    let ran = scene.rlhf(&["new", "other", "--from", "gpro"]);
    assert!(ran.code == 2 && ran.err.contains("similar name: `grpo`"), "{}", ran.err);
    let ran = scene.rlhf(&["new", "other"]);
    assert!(ran.code == 2 && ran.err.contains("--from"), "{}", ran.err);
    assert!(!scene.exists("other.rlhf"));
}

#[test]
fn new_command_copies_data_without_overwriting() {
    let scene = Scene::scripted();
    let rows = scene.read("sums.jsonl");
    scene.write("checkout/algorithms/grpo.rlhf", PROGRAM);
    scene.write("checkout/algorithms/sums.jsonl", &rows);
    std::fs::create_dir(scene.path("mine")).expect("a folder");
    let copy = |file: &str| {
        let mut command = scene.command(&["new", file, "--from", "grpo"]);
        let command = command.env("RLHF_ROOT", scene.path("checkout"));
        ran(command.output().expect("rlhf starts"))
    };

    let ran = copy("mine/a.rlhf");
    assert_eq!(ran.code, 0, "{}", ran.err);
    assert!(ran.out.contains("mine/sums.jsonl  a copy of"), "{}", ran.out);
    assert_eq!(scene.read("mine/sums.jsonl"), rows);

    scene.write("mine/sums.jsonl", "mine");
    let ran = copy("mine/b.rlhf");
    assert!(ran.out.contains("mine/sums.jsonl  already exists"), "{}", ran.out);
    assert_eq!(scene.read("mine/sums.jsonl"), "mine");
}

#[test]
fn json_events_keep_floats_exact() {
    let scene = Scene::scripted();
    // A fast but inexact float parser rounds this number to its neighbour.
    let number = "1.0715086071862673e-301";
    let awkward = "0.013671875000000001";
    scene.rank(&format!(
        r#"echo '{{"event":"iteration","iteration":1,"metrics":{{"a":{number},"b":{awkward}}},"seconds":{{}},"total_seconds":1.0,"sampled_tokens":1}}'
echo '{{"event":"done","iteration":1,"stopped":false,"peak_memory":1}}'"#
    ));

    let ran = scene.rlhf(&["run", "sums.rlhf", "--json", "--quiet"]);
    assert_eq!(ran.code, 0, "{}", ran.err);
    let line = ran.out.lines().next().unwrap_or_default();
    let event: Value = serde_json::from_str(line).expect(line);
    for (name, text) in [("a", number), ("b", awkward)] {
        let wanted: f64 = text.parse().expect("a number");
        assert_eq!(event["metrics"][name].as_f64(), Some(wanted), "{line}");
    }
}
