//! `rlhf sweep` against a script in the place of a rank: the grid, its checks, failures, and what continues a sweep.

use std::fs::File;
use std::path::Path;

use rlhf_test_support::scripted::PROGRAM;
use rlhf_test_support::{Ran, Scene};
use serde_json::{Value, json};

/// A rank whose reward goes from 0 to `batch` + seed. It notes its directory in `started`, and then runs `hook.sh`.
const RANK: &str = r#"
dir=$(dirname "$2")
field() { sed -n "s/^ *\"$1\": \([0-9]*\).*/\1/p" "$dir/manifest.json"; }
batch=$(field batch) seed=$(field seed)
log() {
  echo "{\"kind\":\"step\",\"iteration\":$1,\"metrics\":{\"reward\":$2},\"seconds\":{},\"total_seconds\":$$,\"sampled_tokens\":8}" >> "$dir/metrics.jsonl"
}
echo "$dir" >> started
log 1 0
. ./hook.sh
log 2 $((batch + seed))
echo '{"event":"done","iteration":2,"stopped":false,"peak_memory":1}'
"#;

fn scene() -> Scene {
    let scene = Scene::scripted();
    let more = "param note: text = \"\" // allow(L002): for names alone\n\ndata sums";
    scene.write("sums.rlhf", &PROGRAM.replace("data sums", more));
    scene.write("hook.sh", "");
    scene.write("started", "");
    scene.rank(RANK);
    scene
}

fn sweep(scene: &Scene, words: &str) -> Ran {
    scene.rlhf(&Vec::from_iter(["sweep", "sums.rlhf"].into_iter().chain(words.split(' '))))
}

fn assert_ends(ran: &Ran, code: i32, parts: &[&str]) {
    // Diagnostics are wrapped.
    let output = format!("{}{}", ran.out, ran.err).replace('│', " ");
    let output = Vec::from_iter(output.split_whitespace()).join(" ");
    assert_eq!(ran.code, code, "{output}");
    for part in parts {
        assert!(output.contains(part), "{part} is not in:\n{output}");
    }
}

/// Returns the directories of the runs that have started since the last call.
fn started(scene: &Scene) -> Vec<String> {
    let text = scene.read("started");
    scene.write("started", "");
    text.lines().map(String::from).collect()
}

fn report(scene: &Scene, dir: &str) -> [String; 3] {
    ["report.html", "curves.svg", "summary.json"].map(|name| scene.read(&format!("{dir}/{name}")))
}

fn summary(scene: &Scene, dir: &str) -> Value {
    serde_json::from_str(&report(scene, dir)[2]).expect("the summary is JSON")
}

#[test]
fn sweep_runs_seed_by_seed_and_reports_mean_and_spread() {
    let scene = scene();
    let ran = sweep(&scene, "batch=1,3 --seeds 2");
    assert_ends(&ran, 0, &["batch=1 2 0 ± 0 → 1.5 ± 0.71", "batch=3 2 0 ± 0 → 3.5 ± 0.71"]);

    let dir = "runs/sums-sweep-batch";
    let runs = ["1/seed-0", "3/seed-0", "1/seed-1", "3/seed-1"].map(|run| format!("{dir}/batch={run}"));
    assert_eq!(started(&scene), runs);

    let second = &summary(&scene, dir)["variants"][1];
    assert_eq!(second["params"], json!({ "batch": 3 }));
    let last = json!({ "mean": 3.5, "std": 0.5f64.sqrt(), "values": [3.0, 4.0] });
    assert_eq!(second["steps"]["reward"]["last"], last);

    let [page, image, _] = report(&scene, dir);
    for text in [&page, &image] {
        assert_eq!(text.matches("<polygon class=\"band").count(), 2);
        assert!(text.contains("from the lowest seed to the highest"));
    }

    assert_ends(&scene.rlhf(&["report", dir, "-o", "a.html"]), 0, &[]);
    assert_ends(&scene.rlhf(&["report", dir, "-o", "a.svg"]), 0, &[]);
    assert!([scene.read("a.html"), scene.read("a.svg")] == [page, image]);
    assert_ends(&scene.rlhf(&["report", &runs[0], &runs[1], &runs[2]]), 0, &[]);
    let page = scene.read("comparison.html");
    assert!(page.contains("batch=1/seed-{0,1}") && page.contains("1.5 ± 0.71"));
    assert!(page.contains("band run0") && !page.contains("band run1"));
}

#[test]
fn sweep_checks_all_variants_before_starting_any() {
    let scene = scene();
    let ran = sweep(&scene, "batch=1,0 note=a,b");
    assert_ends(&ran, 1, &["(in `batch=0 note=a`, `batch=0 note=b`)"]);
    assert_eq!(ran.err.matches("E013").count(), 1, "{}", ran.err);

    assert_ends(&sweep(&scene, "base=./model,./modle"), 1, &["(in `base=./modle`)"]);
    scene.write("p.toml", "batch = [1, 2.5]\n");
    assert_ends(&sweep(&scene, "--params p.toml"), 1, &["p.toml:1:13"]);
    assert_ends(&sweep(&scene, "batch=1,+1"), 2, &["are the same variant"]);
    assert_ends(&sweep(&scene, "batch=1,2 --seeds 501"), 2, &["2 values × 501 seeds"]);
    assert_ends(&sweep(&scene, "--out model"), 2, &["neither an empty directory"]);
    let ran = scene.rlhf(&["sweep", "sums.rlhf", "note=Be brief, be kind."]);
    assert_ends(&ran, 2, &["a comma before a space"]);
    assert!(started(&scene).is_empty() && !scene.exists("runs"));
}

#[test]
fn sweep_directories_are_portable_and_distinct() {
    let scene = scene();
    let long = "x".repeat(300);
    let list = format!(r"note=a\,b,A/b,../..,,<b>é,{long}1{long},{long}2{long}");
    let ran = sweep(&scene, &format!("{list} --out s --dry-run --json"));
    let dir = |line: &str| serde_json::from_str::<Value>(line).expect("JSON")["dir"].clone();
    let cut = format!("{}_{}", &long[..24], &long[..23]);
    let expected = ["a_b", "A_b_2", ".._.._", "", "_b__", &cut, &format!("{cut}_2")];
    let expected = expected.map(|name| json!(format!("s/note={name}/seed-0")));
    assert_eq!(Vec::from_iter(ran.out.lines().map(dir)), expected, "{}", ran.err);
    assert!(!scene.exists("s"));

    scene.write("p.toml", "note = ['<b>, `', 'other']\n");
    assert_ends(&sweep(&scene, "--params p.toml --out s"), 0, &[]);
    let [page, image, _] = report(&scene, "s");
    assert!([page, image].iter().all(|text| text.contains("note=&lt;b&gt;, `")));
}

#[test]
fn sweep_reports_and_retries_a_failed_run() {
    let scene = scene();
    scene.write("hook.sh", "[ $batch$seed != 10 ] || exit 7");
    let words = "batch=1,2 --seeds 2 --out s";
    let failure = "`batch=1` failed with seed 0: the rank stopped";
    assert_ends(&sweep(&scene, words), 1, &["failed: 1 of 4 runs", failure, "batch=1 1 0 → 2"]);
    assert_eq!(started(&scene).len(), 4);
    assert_eq!(summary(&scene, "s")["variants"][0]["runs"][0]["status"], "failed");
    assert!(report(&scene, "s")[0].contains("failed with seed 0"));

    scene.write("hook.sh", "");
    assert_ends(&sweep(&scene, words), 0, &[]);
    assert_eq!(started(&scene), ["s/batch=1/seed-0"]);
    assert!(!report(&scene, "s")[0].contains("failed"));
}

#[test]
fn sweep_without_saves_gives_the_same_report_after_signals() {
    let scene = scene();
    let base = scene.path("model").display().to_string();
    let run = |out: &str| sweep(&scene, &format!("batch=1,2 base={base} --seeds 2 --no-save --out {out}"));
    assert_ends(&run("whole"), 0, &[]);
    started(&scene);

    // A kill in the middle of writing a directory's first file leaves such a file.
    scene.write("cut/.tmpAbc123", "");
    scene.write("hook.sh", "[ $batch$seed != 20 ] || { kill -KILL $PPID; exit; }");
    assert_ends(&run("cut"), -1, &[]);

    scene.write("cut/batch=2/seed-1/.tmpAbc123", "");
    scene.write("hook.sh", "[ $batch$seed != 11 ] || { kill -TERM $PPID; read -r _; exit; }");
    assert_ends(&run("cut"), 130, &["not finished: 2 of 4 runs"]);

    scene.write("hook.sh", "");
    assert_ends(&run("cut"), 0, &[]);
    let runs = ["1/seed-0", "2/seed-0", "2/seed-0", "1/seed-1", "1/seed-1", "2/seed-1"];
    assert_eq!(started(&scene), runs.map(|run| format!("cut/batch={run}")));
    assert!(report(&scene, "cut") == report(&scene, "whole"));
    assert!(!report(&scene, "cut").concat().contains(&base));
}

#[test]
fn sweep_accepts_more_seeds_and_values_but_no_other_change() {
    let scene = scene();
    assert_ends(&sweep(&scene, "batch=1 --out s"), 0, &[]);
    assert_eq!(started(&scene), ["s/seed-0"]);

    for (words, change) in [
        ("batch=2", "`batch` was 1 and is 2"),
        ("batch=1 --iterations 1", "`--iterations` was absent and is 1"),
        ("batch=1 --dtype bf16", "`--dtype` was f32 and is bf16"),
        ("batch=1 --no-save", "`--no-save` was absent and is given"),
    ] {
        assert_ends(&sweep(&scene, &format!("{words} --out s")), 2, &[change, "another `--out`"]);
    }

    assert_ends(&sweep(&scene, "batch=1,2 --seeds 2 --threads 1 --out s"), 0, &[]);
    assert_eq!(started(&scene), ["s/batch=2/seed-0", "s/seed-1", "s/batch=2/seed-1"]);

    // A narrower grid loses no run.
    assert_ends(&sweep(&scene, "batch=2 --out s"), 0, &[]);
    assert_ends(&sweep(&scene, "batch=02,1 --seeds 2 --out s"), 0, &[]);
    assert!(started(&scene).is_empty());

    let running = File::open(scene.path("s/.lock")).expect("it was locked");
    running.lock_shared().expect("the sweep has ended");
    assert_ends(&sweep(&scene, "batch=1,2 --out s"), 2, &["`s` is still running"]);
    scene.write("sums.rlhf", &scene.read("sums.rlhf").replace("1e-5", "2e-5"));
    assert_ends(&sweep(&scene, "batch=1,2 --out s"), 2, &["`sums.rlhf` has changed"]);
}

#[test]
fn stored_sweep_is_read_unless_it_points_outside_its_directory() {
    let scene = scene();
    let stored = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/stored/sweep-format-1");
    let ran = scene.rlhf(&["report", &stored.display().to_string(), "-o", "a.html"]);
    assert_ends(&ran, 0, &[]);
    let page = scene.read("a.html");
    assert!(page.contains("not finished: 3 of 4 runs") && page.contains("lr=0.01"));

    let record = std::fs::read_to_string(stored.join("sweep.json")).expect("the sample exists");
    scene.write("s/sweep.json", &record.replace("\"dir\": \"", "\"dir\": \"../"));
    assert_ends(&sweep(&scene, "--out s"), 2, &["outside the sweep's"]);
}
