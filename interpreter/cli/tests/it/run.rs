//! `rlhf run` against a script that speaks a rank's protocol.

use std::io::{BufRead, BufReader, Read};
use std::process::Stdio;

use rlhf_test_support::Scene;
use rlhf_test_support::scripted::PROGRAM;
use serde_json::Value;

/// Three iterations, two evaluations, a checkpoint.
const GOOD: &str = r#"
echo "a library says something" >&2
echo "this is no event"
echo '{"event":"note","text":"loading policy"}'
echo '{"event":"ready","iterations":3,"done":0}'
echo '{"event":"eval","iteration":0,"metrics":{"accuracy":0.25},"seconds":{},"total_seconds":1.5,"sampled_tokens":8}'
for i in 1 2 3; do
  echo '{"event":"progress","iteration":'$i',"call":"roll","done":4,"total":8}'
  echo '{"event":"iteration","iteration":'$i',"metrics":{"reward":0.'$i',"policy.loss":1.5,"policy.lr":1e-5},"seconds":{"roll":3.0,"train policy":1.0},"total_seconds":4.0,"sampled_tokens":400}'
done
echo '{"event":"eval","iteration":3,"metrics":{"accuracy":0.5},"seconds":{},"total_seconds":1.5,"sampled_tokens":8}'
echo '{"event":"saved","iteration":3,"path":"runs/sums-1/policy"}'
echo '{"event":"done","iteration":3,"stopped":false,"peak_memory":3100000000}'
"#;

#[test]
fn run_prints_a_plan_a_table_and_a_summary() {
    let scene = Scene::scripted();
    scene.rank(GOOD);
    let ran = scene.rlhf(&["run", "sums.rlhf"]);
    assert_eq!(ran.code, 0, "{}{}", ran.out, ran.err);

    let lines: Vec<&str> = ran.out.lines().collect();
    assert!(lines[0].starts_with("plan  one rank on cpu, "), "{}", ran.out);
    assert!(lines[0].contains("policy 210k f32"), "{}", lines[0]);
    assert!(lines[0].contains("4 responses ≤ 8 tokens per iteration"), "{}", lines[0]);

    let table = [
        "run   runs/sums-1",
        "loading policy",
        "eval 0  accuracy 0.25  (1.5 s)",
        " iter     reward   tok/s  seconds",
        "  1/3     0.1000     100      4.0 = roll 3.0s + train 1.0s",
        "  2/3     0.2000     100      4.0 = roll 3.0s + train 1.0s",
        "  3/3     0.3000     100      4.0 = roll 3.0s + train 1.0s",
        "eval 3  accuracy 0.5  (1.5 s)",
    ];
    assert_eq!(lines[1..=table.len()], table);

    let summary = lines[table.len() + 1..].join("\n");
    for part in [
        "3 iterations in ",
        "peak memory 3.1 GB",
        "reward      0.1 → 0.3  (iteration 1 → 3)",
        "accuracy    0.25 → 0.5  (eval, iteration 0 → 3)",
        "checkpoint  runs/sums-1/policy",
        "curves      runs/sums-1/curves.svg",
        "next        rlhf report runs/sums-1",
    ] {
        assert!(summary.contains(part), "{part} is not in:\n{summary}");
    }

    assert!(scene.read("runs/sums-1/curves.svg").contains("accuracy (eval)"));
    let log = scene.read("runs/sums-1/rank.log");
    assert!(log.contains("a library says something") && log.contains("this is no event"));
}

#[test]
fn run_directory_stores_the_program_and_its_settings() {
    let scene = Scene::scripted();
    scene.rank(GOOD);
    let ran = scene.rlhf(&["run", "sums.rlhf", "batch=1", "--seed", "7", "--threads", "1", "--quiet"]);
    assert_eq!(ran.code, 0, "{}", ran.err);
    assert!(ran.out.starts_with("3 iterations in"), "{}", ran.out);

    let manifest: Value = serde_json::from_str(&scene.read("runs/sums-1/manifest.json")).expect("JSON");
    assert_eq!(manifest["format_version"], 1);
    assert_eq!(manifest["program"]["name"], "sums");
    assert_eq!(manifest["program"]["sha256"].as_str().map(str::len), Some(64));
    assert_eq!(manifest["params"]["batch"], 1);
    assert_eq!(manifest["overridden"], serde_json::json!(["batch"]));
    assert_eq!((&manifest["seed"], &manifest["threads"]), (&7.into(), &1.into()));
    assert_eq!(manifest["outcome"]["completed"], true);
    assert_eq!(manifest["outcome"]["iteration"], 3);
    assert_eq!(scene.read("runs/sums-1/program.rlhf"), PROGRAM);

    let job: Value = serde_json::from_str(&scene.read("runs/sums-1/job.json")).expect("JSON");
    assert_eq!(job["seed"], 7);
    assert!(job["checkpoints"][0].as_str().is_some_and(|c| c.ends_with("/model")));
}

#[test]
fn run_directory_stores_imported_libraries() {
    let scene = Scene::scripted();
    scene.rank(GOOD);
    let library = "fn twice(x: float[..]) -> float[..] = 2 * x\n";
    scene.write("lib/mine.rlhf", library);
    let program = PROGRAM
        .replace("data sums", "use \"lib/mine.rlhf\" { twice }\n\ndata sums")
        .replace("log reward: mean(r)", "log reward: mean(twice(r))");
    scene.write("sums.rlhf", &program);

    let ran = scene.rlhf(&["run", "sums.rlhf", "--quiet"]);
    assert_eq!(ran.code, 0, "{}", ran.err);

    let manifest: Value = serde_json::from_str(&scene.read("runs/sums-1/manifest.json")).expect("JSON");
    let libraries = manifest["libraries"].as_array().map_or(0, Vec::len);
    assert_eq!(libraries, 2, "{}", manifest["libraries"]);
    assert_eq!(manifest["libraries"][0]["file"], "std.prelude");
    let kept = &manifest["libraries"][1];
    assert_eq!(kept["file"], "lib/mine.rlhf");
    assert_eq!(kept["copy"], "libraries/2-mine.rlhf");
    assert_eq!(kept["sha256"].as_str().map(str::len), Some(64));
    assert_eq!(scene.read("runs/sums-1/libraries/2-mine.rlhf"), library);
}

#[test]
fn run_refuses_an_absurd_group_size() {
    let scene = Scene::scripted();
    scene.rank(GOOD);
    let program = PROGRAM.replace("G: 2", "G: 1000000000000");
    scene.write("sums.rlhf", &program);
    let ran = scene.rlhf(&["run", "sums.rlhf"]);
    assert_eq!(ran.code, 1, "{}", ran.err);
    assert!(ran.err.contains("E018"), "{}", ran.err);
    assert!(ran.err.contains("sums.rlhf:"), "{}", ran.err);
}

#[test]
fn run_directories_are_numbered_and_must_be_empty() {
    let scene = Scene::scripted();
    scene.rank(GOOD);
    for _ in 0..2 {
        assert_eq!(scene.rlhf(&["run", "sums.rlhf", "--quiet"]).code, 0);
    }
    assert!(scene.exists("runs/sums-2/manifest.json"));

    let ran = scene.rlhf(&["run", "sums.rlhf", "--out", "runs/sums-2"]);
    assert_eq!(ran.code, 2);
    assert!(ran.err.contains("`runs/sums-2` is not empty"), "{}", ran.err);

    let ran = scene.rlhf(&["run", "sums.rlhf", "--out", "deep/new", "--quiet"]);
    assert_eq!(ran.code, 0);
    assert!(scene.exists("deep/new/manifest.json"));
}

#[test]
fn json_flag_prints_events_to_stdout_and_text_to_stderr() {
    let scene = Scene::scripted();
    scene.rank(GOOD);
    let ran = scene.rlhf(&["run", "sums.rlhf", "--json"]);
    assert_eq!(ran.code, 0, "{}", ran.err);

    let events: Vec<String> = ran
        .out
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).expect(line))
        // A warning of the check may come first.
        .filter(|e| e["event"] != "diagnostic")
        .map(|e| e["event"].as_str().unwrap_or_default().into())
        .collect();
    let expected = ["eval", "iteration", "iteration", "iteration", "eval", "saved", "done"];
    assert_eq!(events, expected);
    assert_eq!(ran.out.matches(r#""last_iteration":3"#).count(), 3, "{}", ran.out);
    assert!(ran.err.contains("plan  one rank on cpu"), "{}", ran.err);
}

#[test]
fn dead_rank_is_reported_with_its_call_and_log_tail() {
    let scene = Scene::scripted();
    scene.rank(
        r#"echo '{"event":"ready","iterations":3,"done":0}'
echo '{"event":"progress","iteration":1,"call":"roll","done":1,"total":8}'
echo "terminate called after throwing" >&2
kill -9 $$"#,
    );

    let ran = scene.rlhf(&["run", "sums.rlhf"]);
    assert_eq!(ran.code, 1);
    for part in [
        "R402",
        "during `roll` of iteration 1",
        "signal 9: likely out of host memory",
        "terminate called after throwing",
        "sums.rlhf:13",
    ] {
        assert!(ran.err.contains(part), "{part} is not in:\n{}", ran.err);
    }

    let manifest: Value = serde_json::from_str(&scene.read("runs/sums-1/manifest.json")).expect("JSON");
    assert_eq!(manifest["outcome"]["completed"], false);
}

#[test]
fn rank_diagnostic_is_printed_once() {
    let scene = Scene::scripted();
    scene.rank(
        r#"echo '{"event":"diagnostic","code":"R401","level":"error","message":"the loss became NaN","labels":[{"span":{"file":0,"lo":0,"hi":9},"text":""}],"help":"a smaller step","fix":null}'
exit 1"#,
    );

    let ran = scene.rlhf(&["run", "sums.rlhf", "--json"]);
    assert_eq!(ran.code, 1);
    assert_eq!(ran.err.matches("the loss became NaN").count(), 1, "{}", ran.err);
    assert!(!ran.err.contains("R402") && ran.err.contains("a smaller step"), "{}", ran.err);

    let last: Value = serde_json::from_str(ran.out.lines().last().unwrap_or_default()).expect("JSON");
    assert_eq!((&last["code"], &last["line"]), (&"R401".into(), &1.into()));
    assert_eq!(last["file"], "sums.rlhf");
}

#[test]
fn interrupt_stops_the_rank_cleanly() {
    let scene = Scene::scripted();
    scene.rank(
        r#"echo '{"event":"ready","iterations":3,"done":0}'
echo '{"event":"eval","iteration":0,"metrics":{"accuracy":0.25},"seconds":{},"total_seconds":1.5,"sampled_tokens":8}'
read word
echo '{"event":"iteration","iteration":1,"metrics":{"reward":0.5},"seconds":{},"total_seconds":4.0,"sampled_tokens":400}'
echo '{"event":"done","iteration":1,"stopped":true,"peak_memory":0}'
test "$word" = stop"#,
    );

    let mut command = scene.command(&["run", "sums.rlhf"]);
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("rlhf starts");
    let mut out = BufReader::new(child.stdout.take().expect("it is piped"));
    let mut line = String::new();
    // Once the first event is shown, the interrupt has a listener.
    while !line.starts_with("eval") {
        line.clear();
        assert_ne!(out.read_line(&mut line).expect("text"), 0);
    }

    let pid = rustix::process::Pid::from_child(&child);
    rustix::process::kill_process(pid, rustix::process::Signal::INT).expect("the child lives");
    let mut rest = String::new();
    out.read_to_string(&mut rest).expect("text");
    let ran = rlhf_test_support::ran(child.wait_with_output().expect("it ends"));

    // As shells expect: `rlhf run a && rlhf run b` ends here.
    assert_eq!(ran.code, 130, "{rest}{}", ran.err);
    assert!(ran.err.contains("saving and stopping"), "{}", ran.err);
    assert!(rest.contains("stopped early"), "{rest}");
}

#[test]
fn run_refuses_bad_arguments_and_missing_files_with_advice() {
    let scene = Scene::scripted();
    scene.rank(GOOD);
    let refused = |words: &[&str], code: i32, parts: &[&str]| {
        let ran = scene.rlhf(words);
        assert_eq!(ran.code, code, "{words:?}\n{}", ran.err);
        for part in parts {
            assert!(ran.err.contains(part), "{part} is not in:\n{}", ran.err);
        }
    };

    refused(&["run", "sums.rlhf", "--device", "gpu"], 2, &["invalid value 'gpu'", "cuda"]);
    refused(&["run", "sum.rlhf"], 2, &["no file `sum.rlhf`", "`sums.rlhf`"]);
    refused(&["run", "grpo_lora"], 2, &["no file `grpo_lora`", "`rlhf run grpo --help`"]);
    refused(&["run"], 2, &["no program was given", "grpo"]);
    refused(&["run", "sums.rlhf", "--threads", "0"], 2, &["threads"]);
    refused(&["run", "sums.rlhf", "base=./modle"], 1, &["no directory `./modle`", "./model"]);
    refused(&["run", "sums.rlhf", "base=nobody/nothing"], 1, &["HF_HUB_OFFLINE", "base=path/to/directory"]);
    scene.write("half/config.json", "{}");
    refused(&["run", "sums.rlhf", "base=./half"], 1, &["no weights (model.safetensors, or", "no tokenizer.json"]);
    assert!(!scene.exists("runs"));
}

#[test]
fn run_refuses_a_model_larger_than_memory_before_loading() {
    let scene = Scene::scripted();
    scene.rank("echo started > started");
    scene.write(
        "model/config.json",
        r#"{"hidden_size": 65536, "num_attention_heads": 512, "num_hidden_layers": 1000,
            "intermediate_size": 262144, "vocab_size": 1000000}"#,
    );

    let ran = scene.rlhf(&["run", "sums.rlhf"]);
    assert_eq!(ran.code, 1);
    for part in ["P201", "is available", "master weights and optimizer state", "dtype: bf16"] {
        assert!(ran.err.contains(part), "{part} is not in:\n{}", ran.err);
    }
    assert!(!scene.exists("started") && !scene.exists("runs"));

    // Options that the model already has are not suggested.
    let lean = PROGRAM.replace("causal(base,", "causal(base, dtype: bf16, lora: { rank: 8 },");
    scene.write("sums.rlhf", &lean);
    let err = scene.rlhf(&["run", "sums.rlhf"]).err;
    assert!(err.contains("P201") && err.contains("`bits: 4`"), "{err}");
    assert!(!err.contains("`dtype: bf16`"), "{err}");
}

#[test]
fn run_reports_a_missing_libtorch_or_rank_executable() {
    let scene = Scene::scripted();
    scene.rank(GOOD);

    let output = scene.command(&["run", "sums.rlhf"]).env("LIBTORCH", scene.path("nowhere")).output();
    let ran = rlhf_test_support::ran(output.expect("rlhf starts"));
    assert_eq!(ran.code, 1);
    assert!(ran.err.contains("LIBTORCH="), "{}", ran.err);

    let output = scene.command(&["run", "sums.rlhf"]).env("RLHF_RANK", scene.path("nowhere")).output();
    let ran = rlhf_test_support::ran(output.expect("rlhf starts"));
    assert_eq!(ran.code, 1);
    assert!(ran.err.contains("RLHF_RANK is not a file"), "{}", ran.err);
}
