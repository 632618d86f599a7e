//! `rlhf benchmark`, with a package that writes its results as lm-evaluation-harness 0.4 does.

use rlhf_test_support::Scene;

use super::hub::SFT;
use super::{assert_says, rlhf, run};

const HARNESS: &str = r#"
import json, pathlib, sys
given = dict(zip(sys.argv[1::2], sys.argv[2::2]))
model = pathlib.Path(json.loads(given["--model_args"])["pretrained"])
assert (model / "model.safetensors").is_file()
right = 1 if model.name == "policy" else 0.2
task, limit = given["--tasks"], int(given["--limit"])
folder = pathlib.Path(given["--output_path"], "model")
folder.mkdir()
results = {"alias": task, "acc,none": right / limit, "acc_stderr,none": 0.125, "f1,strict": 1, "f1_stderr,strict": "N/A", "mcc,none": float("nan")}
table = {"results": {task: results}, "n-shot": {task: 5}, "n-samples": {task: {"original": 99, "effective": limit}}}
(folder / "results_today.json").write_text(json.dumps(table, indent=2))
"#;

#[test]
fn benchmark_results_appear_in_the_report_and_model_card() {
    let scene = Scene::new();
    scene.write("p.rlhf", SFT);
    scene.write("packages/lm_eval/__main__.py", HARNESS);
    assert_says(&run(&scene, &["p.rlhf", "--out", "a,run", "--keep", "2"]), 0, &[]);

    let packages = scene.path("packages").display().to_string();
    let benchmark = |model, task, limit| {
        rlhf(&scene, &["benchmark", model, "--tasks", task, "--", "--limit", limit], &[("PYTHONPATH", &packages)])
    };
    for (model, task, limit) in
        [("a,run", "<sums>", "2"), ("a,run", "<sums>", "4"), ("a,run/checkpoint-1", "other", "5")]
    {
        assert_says(&benchmark(model, task, limit), 0, &[]);
    }

    let page = scene.read("a,run/report.html");
    let card = scene.read("a,run/policy/README.md");
    for part in ["&lt;sums&gt;", "0.2500 ± 0.1250", "f1 (strict)", "checkpoint-1/policy after iteration 1"] {
        assert!(page.contains(part), "{part}");
    }
    assert!(!page.contains("0.5000 ±") && card.contains("0.2500 ± 0.1250") && !card.contains("other"), "{card}");

    assert_says(&benchmark("a,run", "sums", "0"), 1, &["lm-evaluation-harness failed"]);
    assert_says(&benchmark("model", "sums", "1"), 2, &["is not part of a run"]);
}

#[test]
fn benchmark_compares_with_the_base_model() {
    let scene = Scene::new();
    scene.write("p.rlhf", SFT);
    scene.write("packages/lm_eval/__main__.py", HARNESS);
    assert_says(&run(&scene, &["p.rlhf", "--out", "run"]), 0, &[]);
    let packages = scene.path("packages").display().to_string();
    let benchmark = |flag, limit| {
        rlhf(
            &scene,
            &["benchmark", "run", "--tasks", "sums", flag, "--", "--limit", limit],
            &[("PYTHONPATH", &packages)],
        )
    };

    assert!(benchmark("--baseline", "2").out.contains("sums  acc  0.1000 → 0.5000  (+0.4000)"));
    for text in ["run/report.html", "run/policy/README.md"].map(|file| scene.read(file)) {
        assert!(text.contains("0.1000 ± 0.1250") && text.contains("+0.4000"), "{text}");
    }

    std::fs::rename(scene.path("model"), scene.path("moved")).expect("it is there");
    assert_says(&benchmark("--baseline", "4"), 2, &["the base model", "--baseline-model"]);
    assert!(benchmark("--baseline-model=moved", "4").out.contains("0.0500 → 0.2500"));

    // The new score stays if its baseline fails, and is not compared with one of other options.
    assert_says(&benchmark("--baseline-model=model", "5"), 1, &["lm-evaluation-harness failed"]);
    let stored = scene.read("run/benchmarks.json");
    assert!(stored.contains("\"samples\": 5") && !stored.contains("baseline"), "{stored}");
}
