//! The verdict of `rlhf report` and `rlhf sweep`, on real runs and on a sweep of version 0.4.0.

use std::process::Command;

use rlhf_test_support::{Scene, root};
use serde_json::{Value, json};

/// The params with which the stored sweep was made.
const PARAMS: &str = "base=./model prompts=train.jsonl held=test.jsonl score=reward.py:letters limit=6";

/// A scene with `tests/stored/sweep-0.4.0` as `old`, and with its inputs. In the sample, `FOLDER` stands for the folder in which
/// it ran, and the runs share one copy of their libraries.
fn scene() -> Scene {
    let scene = Scene::new();
    let copy = |from: &str, to: &str| {
        let from = root().join("tests/stored").join(from);
        assert!(Command::new("cp").arg("-R").arg(from).arg(scene.path(to)).status().unwrap().success());
    };
    copy("sweep-0.4.0", "old");
    copy("shipped-0.4.0/model/.", "model");
    for file in ["train.jsonl", "test.jsonl", "reward.py"] {
        copy(&format!("sweep-0.4.0/{file}"), file);
    }

    let folder = scene.path("").canonicalize().unwrap().display().to_string();
    for run in ["1e-3", "3e-3"].into_iter().flat_map(|lr| (0..3).map(move |seed| format!("old/lr={lr}/seed-{seed}"))) {
        copy("sweep-0.4.0/libraries", &run);
        for file in ["manifest.json", "job.json"].map(|name| format!("{run}/{name}")) {
            scene.write(&file, &scene.read(&file).replace("FOLDER", &folder));
        }
    }
    scene
}

/// Runs `grpo` with [`PARAMS`], of which `words` may replace some.
fn run(scene: &Scene, out: &str, words: &str) {
    let is_kept = |param: &&str| !words.split(' ').any(|word| word.split('=').next() == param.split('=').next());
    let params = PARAMS.split(' ').filter(is_kept).chain(words.split(' '));
    scene.train(&Vec::from_iter(["grpo", "--out", out].into_iter().chain(params)));
}

fn verdict(scene: &Scene, dirs: &[&str]) -> Value {
    let ran = scene.rlhf(&[&["report", "--json"], dirs].concat());
    assert_eq!(ran.code, 0, "{}", ran.err);
    serde_json::from_str(&ran.out).expect("one object")
}

fn assert_says(verdict: &Value, outcome: &str, part: &str) {
    assert_eq!(verdict["differences"][0]["outcome"], outcome, "{verdict:#}");
    assert!(verdict.to_string().contains(part), "{part} is not in {verdict:#}");
}

#[test]
fn verdict_on_runs_of_0_4_0_has_the_intervals_of_scipy() {
    let scene = scene();
    let comparisons: Vec<Value> = serde_json::from_str(&scene.read("old/intervals.json")).unwrap();
    for comparison in &comparisons {
        let runs = comparison["runs"].as_array().unwrap().iter();
        let runs = Vec::from_iter(runs.map(|run| format!("old/{}", run.as_str().unwrap())));
        let verdict = verdict(&scene, &Vec::from_iter(runs.iter().map(String::as_str)));

        for (index, expected) in comparison["intervals"].as_array().unwrap().iter().enumerate() {
            for (end, name) in ["low", "high"].into_iter().enumerate() {
                let error = verdict["differences"][index][name].as_f64().unwrap() - expected[end].as_f64().unwrap();
                assert!(error.abs() < 1e-7, "{comparison} and {verdict:#}");
            }
        }
        assert!(!verdict.to_string().contains("cannot be read"), "{verdict:#}");
    }

    let manifest = "old/lr=3e-3/seed-0/manifest.json";
    let complete = scene.read(manifest);
    scene.write(manifest, &complete.replace("\"completed\": true", "\"completed\": false"));
    assert_says(&verdict(&scene, &["old/lr=1e-3/seed-0", "old/lr=3e-3/seed-0"]), "better", "is not complete");
    scene.write(manifest, &complete);

    let of_seeds = verdict(&scene, &["old/lr=1e-3/seed-0", "old/lr=1e-3/seed-1"]);
    assert!(of_seeds["notes"][0].as_str().unwrap().contains("differ only in their seed"), "{of_seeds:#}");

    let of_sweep = &verdict(&scene, &["old"])["differences"][0];
    let expected = comparisons[2]["intervals"][0][0].as_f64().unwrap();
    assert!((of_sweep["low"].as_f64().unwrap() - expected).abs() < 1e-7, "{of_sweep:#}");
    assert_eq!((&of_sweep["variant"], &of_sweep["seeds"]), (&json!("lr=3e-3"), &json!(3)));
    assert!(!scene.exists("comparison.html") && !scene.exists("old/report.html"));
}

#[test]
fn verdict_compares_a_new_run_with_one_of_0_4_0_and_models_that_were_only_evaluated() {
    let scene = scene();
    run(&scene, "trained", "steps=8 lr=1e-2");
    run(&scene, "before", "--iterations 0");
    run(&scene, "after", "base=trained --iterations 0");

    assert_says(&verdict(&scene, &["old/lr=1e-3/seed-0", "trained"]), "better", "With one seed");
    assert_says(&verdict(&scene, &["trained", "after"]), "same", "0 on every prompt");
    assert_says(&verdict(&scene, &["after", "before"]), "worse", "trained nothing");

    run(&scene, "memorised", "prompts=test.jsonl held=none steps=8 lr=1e-2");
    run(&scene, "leaked", "base=memorised --iterations 0");
    let of_leak = verdict(&scene, &["before", "leaked"]);
    assert_says(&of_leak, "undecided", "M118");
    assert_says(&of_leak, "undecided", "may differ from");

    let trained_rows = scene.read("train.jsonl");
    scene.write("train.jsonl", trained_rows.split_once('\n').unwrap().1);
    run(&scene, "edited", "base=trained --iterations 0");
    assert_says(&verdict(&scene, &["before", "edited"]), "better", "R437");
    scene.write("train.jsonl", &trained_rows);

    let ran = scene.rlhf(&["report", "before", "after"]);
    assert!(ran.err.starts_with("`after` is better than `before` in held_reward: the difference is +"), "{}", ran.err);
    assert_eq!(ran.out, "comparison.html\n");
    assert!(scene.read("comparison.html").contains("<svg class=\"interval run1\""));
    assert_eq!(scene.rlhf(&["report", "before", "--json"]).code, 2);

    let compare = "import rlhf; print(rlhf.compare('before', 'after'))";
    let mut python = Command::new(rlhf_test_support::variable("RLHF_TOOLS_PYTHON"));
    python.args(["-B", "-c", compare]).current_dir(scene.path("")).env("PYTHONPATH", root().join("setup/python"));
    let output = python.env("RLHF_EXECUTABLE", rlhf_test_support::executable("rlhf")).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stdout), ran.err, "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn verdict_refuses_other_rows_and_other_measures() {
    let scene = scene();
    let reward = scene.read("reward.py");
    scene.write("copy.py", &reward);
    scene.write("other.py", "def digits(response):\n    return sum(c.isdigit() for c in response)\n");
    let reversed = Vec::from_iter(scene.read("test.jsonl").lines().rev().map(String::from));
    scene.write("reversed.jsonl", &reversed.join("\n"));

    let compared_with_first = |words: &str| {
        let out = words.replace([' ', ':'], "_");
        run(&scene, &out, &format!("{words} --iterations 0"));
        verdict(&scene, &["first", &out])
    };
    run(&scene, "first", "--iterations 0");
    assert_says(&compared_with_first("held_rows=20"), "incomparable", "24 rows and 20 rows, with 20 in common");
    assert_says(
        &compared_with_first("score=other.py:digits"),
        "incomparable",
        "`reward.py:letters` and `other.py:digits`",
    );
    assert_says(&compared_with_first("score=copy.py:letters held=reversed.jsonl"), "same", "24 prompts");
    assert_says(&compared_with_first("limit=2"), "worse", "different token limits");

    assert!(compared_with_first("limit=6 --dtype bf16")["notes"].to_string().contains("different dtypes"));

    let task = "data held = jsonl(\"test.jsonl\") { question: text from \"prompt\" }\nfn prompt() = chat(question)\n\
                reward score(response: text) -> float = python(\"reward.py:letters\")\n";
    scene.write("declared.rlhf", task);
    scene.train(&["grpo", "base=./model", "task=declared.rlhf", "limit=6", "--iterations", "0", "--out", "declared"]);
    let of_declared = verdict(&scene, &["first", "declared"]).to_string();
    assert!(!of_declared.contains("different rows"), "{of_declared}");

    scene.write("reward.py", &reward.replace("/ 6", "/ 5"));
    assert_says(
        &compared_with_first("beta=0.1"),
        "incomparable",
        "different versions or options of `reward.py:letters`",
    );
}

#[test]
fn verdict_of_a_sweep_gives_a_command_that_adds_seeds_from_any_folder() {
    let scene = scene();
    let words = format!("sweep grpo {PARAMS} steps=1 lr=1e-3,3e-3 --seeds=1 --threads 1 --no-save --json --out");
    let ran = scene.rlhf(&Vec::from_iter(words.split(' ').chain(["it's here"])));
    let event: Value = serde_json::from_str(ran.out.lines().last().unwrap()).unwrap();
    assert_eq!(event["verdict"], verdict(&scene, &["it's here"]), "{}", ran.err);
    assert!(ran.err.contains(event["verdict"]["command"].as_str().unwrap()), "{}", ran.err);

    let mut report = scene.command(&["report", "--json", "../it's here"]);
    let elsewhere: Value =
        serde_json::from_slice(&report.current_dir(scene.path("old")).output().unwrap().stdout).unwrap();
    let script = format!("rlhf() {{ \"$0\" \"$@\"; }}; {}", elsewhere["command"].as_str().unwrap());
    let mut shell = Command::new("sh");
    shell.args(["-c", &script]).arg(report.get_program()).current_dir(scene.path("old"));
    shell.envs(report.get_envs().filter_map(|(name, value)| Some((name, value?))));
    let output = String::from_utf8(shell.output().unwrap().stdout).unwrap();

    assert!(output.contains("lr=3e-3 seed 0 is complete"), "{script}\n{output}");
    assert_eq!(verdict(&scene, &["it's here"])["differences"][0]["seeds"], 3);
}

#[test]
fn verdict_of_a_sweep_stores_no_command_with_a_secret() {
    let scene = scene();
    let params = format!(r"{PARAMS} system=password=xv7zw3ty5\,yu2ir4ab6 steps=1 lr=1e-3,3e-3");
    let ran = scene.rlhf(&Vec::from_iter(format!("sweep grpo {params} --threads 1 --no-save --out s").split(' ')));
    assert!(ran.out.contains("repeat the sweep's command with `--seeds 3`"), "{}{}", ran.out, ran.err);
    assert!(!scene.read("s/sweep.json").contains("xv7zw3ty5"));
}

#[test]
fn verdict_and_table_of_a_sweep_have_each_task_of_a_mixture() {
    let scene = scene();
    for (task, points) in [("small", 1), ("large", 100)] {
        let text = format!(
            "param limit: int = 4\ndata rows = jsonl(\"train.jsonl\") {{ question: text from \"prompt\" }}\n\
             data held = jsonl(\"test.jsonl\") {{ question: text from \"prompt\" }}\nfn prompt() = chat(question)\n\
             fn score(roll: rollout) = {points} * chars(roll.text)\n"
        );
        scene.write(&format!("{task}.rlhf"), &text);
    }
    let words =
        "sweep grpo base=./model task=small.rlhf+large.rlhf mix=1:1,3:1 steps=1 lr=0 --threads 1 --no-save --out s";
    let ran = scene.rlhf(&Vec::from_iter(words.split(' ')));
    let header = ran.out.lines().find(|line| line.starts_with("variant")).unwrap_or_else(|| panic!("{}", ran.err));
    let columns = Vec::from_iter(header.split_whitespace().filter(|word| *word != "(eval)"));
    assert_eq!(columns, ["variant", "seeds", "small.held_reward", "large.held_reward"]);

    let differences = &verdict(&scene, &["s"])["differences"];
    for (index, task) in ["small", "large"].into_iter().enumerate() {
        assert_eq!((&differences[index]["task"], &differences[index]["outcome"]), (&json!(task), &json!("same")));
    }

    scene.train(&["grpo", "base=./model", "task=large.rlhf", "--iterations", "0", "--out", "alone"]);
    let with_alone = verdict(&scene, &["alone", "s/mix=1_1/seed-0"]);
    assert_says(&with_alone, "same", "is not compared on `small`, for which `alone` has no results");

    scene.train(&["grpo", "base=./model", "task=small.rlhf,large.rlhf", "--iterations", "0", "--out", "both"]);
    let responses = scene.lines("both/responses.jsonl");
    assert_eq!([&responses[0]["task"], &responses[responses.len() - 1]["task"]], ["small", "large"]);
}
