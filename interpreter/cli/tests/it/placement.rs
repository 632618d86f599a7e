//! Which plan a run has, and what `rlhf graph --program` shows of it.

use rlhf_test_support::scripted::PROGRAM;
use rlhf_test_support::{Ran, Scene};
use serde_json::Value;

/// A scripted rank that runs one iteration. Only rank 0 sends events.
const GOOD: &str = r#"
case "$*" in *"--rank 1"*) exit 0;; esac
echo '{"event":"ready","iterations":1,"done":0}'
echo '{"event":"iteration","iteration":1,"metrics":{"reward":0.5},"seconds":{},"total_seconds":1.0,"sampled_tokens":8}'
echo '{"event":"done","iteration":1,"stopped":false,"peak_memory":0}'
"#;

/// A plan that gives sampling and training a layout each.
const PAIR: &str = "place sums on cluster(nodes: 1, gpus: 2) {
  roll on gpus(0, 2) { tp: 2 }
  train policy on gpus(0, 2) { dp: 2 }
}
";

fn assert_contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part} is not in:\n{text}");
    }
}

#[test]
fn multi_rank_run_prints_and_stores_its_plan() {
    let scene = Scene::scripted();
    scene.rank(GOOD);
    let ran = scene.rlhf(&["run", "sums.rlhf", "--ranks", "2"]);
    assert_eq!(ran.code, 0, "{}", ran.err);
    let plan = "place sums on cluster(nodes: 1, gpus: 2) {\n  roll on gpus(0, 2) { dp: 2 }\n";
    assert_contains(&ran.out, &["plan  2 ranks on cpu", plan]);

    let again = scene.rlhf(&["run", "sums.rlhf", "--plan", "runs/sums-1/plan.rlhf"]);
    assert_eq!(again.code, 0, "{}", again.err);
    let job = |run: &str| -> Value {
        let text = scene.read(&format!("runs/{run}/job.json"));
        serde_json::from_str(&text).expect("JSON")
    };
    let first = &job("sums-1")["placement"];
    assert_eq!((&first["ranks"], first), (&2.into(), &job("sums-2")["placement"]));

    let alone = scene.rlhf(&["run", "sums.rlhf"]);
    assert!(!alone.out.contains("place "), "{}", alone.out);
    assert!(!scene.exists("runs/sums-3/plan.rlhf"));
}

#[test]
fn plan_and_layout_flags_override_the_plan_of_the_program() {
    let scene = Scene::scripted();
    scene.write("sums.rlhf", &format!("{PROGRAM}\n{PAIR}"));
    scene.write("one.rlhf", "place sums on cluster(gpus: 1) { roll on gpus(0, 1) }\n");
    let lists = |words: &[&str]| -> Ran {
        let ran = scene.rlhf(&[&["graph", "sums.rlhf", "--program"], words].concat());
        assert_eq!(ran.code, 0, "{}", ran.err);
        ran
    };

    let default = lists(&[]);
    assert_contains(&default.out, &[PAIR, "reallocate  policy d2t1p1 to d1t2p1", "release     policy d1t2p1"]);
    assert_contains(&lists(&["--layout", "p2"]).out, &["roll on gpus(0, 2) { pp: 2 }", "step, ranks 0, 1"]);
    assert_contains(&lists(&["--plan", "one.rlhf"]).out, &["gpus: 1", "step, rank 0"]);
    assert_contains(&lists(&["--ranks", "2"]).out, &[PAIR]);
}

#[test]
fn run_refuses_a_plan_that_contradicts_flags_or_model() {
    let scene = Scene::scripted();
    scene.rank(GOOD);
    scene.write("pair.rlhf", PAIR);
    scene.write("wide.rlhf", &PAIR.replace("tp: 2", "tp: 2, dp: 2"));
    scene.write("bare.rlhf", PROGRAM);
    let refused = |words: &[&str], code: i32, parts: &[&str]| {
        let ran = scene.rlhf(&[&["run", "sums.rlhf"], words].concat());
        assert_eq!(ran.code, code, "{words:?}\n{}", ran.err);
        assert_contains(&ran.err, parts);
    };

    let sizes = ["`--ranks 4`", "the plan of `pair.rlhf` is for 2"];
    refused(&["--plan", "pair.rlhf", "--ranks", "4"], 2, &sizes);
    let sizes = ["`--ranks 4`", "`--layout d2t1p1` is for 2"];
    refused(&["--layout", "d2", "--ranks", "4"], 2, &sizes);
    refused(&["--ranks", "0"], 2, &["1..="]);
    refused(&["--layout", "dp2"], 2, &["`d4t2p1`"]);
    refused(&["--plan", "wide.rlhf"], 1, &["P217", "wide.rlhf:2"]);
    refused(&["--plan", "bare.rlhf"], 1, &["`bare.rlhf` contains no `place` block"]);
    refused(&["--plan", "none.rlhf"], 2, &["`none.rlhf` does not exist"]);

    // The checkpoint has 4 heads and 2 layers.
    refused(&["--layout", "t8"], 1, &["P202", "the 4 attention heads of `policy`"]);
    refused(&["--layout", "p3"], 1, &["P204", "more stages than `policy` has layers"]);
    assert!(!scene.exists("runs"));
}

#[test]
fn check_compares_the_plan_with_the_checkpoint() {
    let scene = Scene::scripted();
    let plan = PAIR.replace("gpus: 2", "gpus: 3").replace("(0, 2) { tp: 2 }", "(0, 3) { tp: 3 }");
    scene.write("sums.rlhf", &format!("{PROGRAM}\n{plan}"));
    let ran = scene.rlhf(&["check", "sums.rlhf", "--format", "concise"]);
    assert_eq!(ran.code, 1);
    assert_contains(&ran.out, &["error[P202]: `tp: 3` cannot shard the 4 attention heads of `policy`"]);

    let allowed = format!("{PROGRAM}\n{PAIR}");
    scene.write("sums.rlhf", &allowed);
    assert_eq!(scene.rlhf(&["check", "sums.rlhf", "--deny", "warnings"]).code, 0);
}

#[test]
fn manual_shows_instruction_lists_as_printed() {
    let manual = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/language/plans.md");
    let manual = std::fs::read_to_string(manual).expect("the chapter is there");
    let block = |after: &str, fence: &str| {
        let rest = manual.split_once(after).map_or("", |(_, rest)| rest);
        let rest = rest.split_once(fence).map_or("", |(_, rest)| rest);
        rest.split("```").next().unwrap_or_default().to_string()
    };
    let program = block("# Plans", "```rlhf\n");
    let program = program.split("\nplace ").next().expect("there is a first part");
    let plan = block("## What each rank executes", "```rlhf fragment\n");

    let scene = Scene::scripted();
    scene.write("mine.rlhf", &format!("{program}\n{plan}"));
    // The manual shows no sizes, which are printed if the checkpoint exists.
    std::fs::remove_file(scene.path("model/config.json")).expect("it exists");
    let ran = scene.rlhf(&["graph", "mine.rlhf", "--program"]);
    assert_eq!(ran.code, 0, "{}", ran.err);

    let shown = block("prints the lists", "```text\n");
    assert!(
        !shown.is_empty() && ran.out.ends_with(&shown),
        "the manual shows\n{shown}\nand the command prints\n{}",
        ran.out
    );
}
