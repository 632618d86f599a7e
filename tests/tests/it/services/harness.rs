//! `rlhf benchmark`, with a package that writes its results as lm-evaluation-harness 0.4 does.

use rlhf_test_support::Scene;

use super::hub::SFT;
use super::{assert_says, rlhf, run};

const HARNESS: &str = r#"
import json, pathlib, sys
given = dict(zip(sys.argv[1::2], sys.argv[2::2]))
assert pathlib.Path(json.loads(given["--model_args"])["pretrained"], "model.safetensors").is_file()
task, limit = given["--tasks"], int(given["--limit"])
folder = pathlib.Path(given["--output_path"], "model")
folder.mkdir()
results = {"alias": task, "acc,none": 1 / limit, "acc_stderr,none": 0.125, "f1,strict": 1, "f1_stderr,strict": "N/A", "mcc,none": float("nan")}
table = {"results": {task: results}, "n-shot": {task: 5}, "n-samples": {task: {"original": 99, "effective": limit}}}
(folder / "results_today.json").write_text(json.dumps(table, indent=2))
"#;

#[test]
fn the_table_of_the_harness_is_in_the_report_and_on_the_card() {
    let scene = Scene::new();
    scene.write("p.rlhf", SFT);
    scene.write("packages/lm_eval/__main__.py", HARNESS);
    assert_says(&run(&scene, &["p.rlhf", "--out", "a,run", "--keep", "2"]), 0, &[]);
    let packages = scene.path("packages").display().to_string();
    let rate = |model, task, limit| {
        rlhf(&scene, &["benchmark", model, "--tasks", task, "--", "--limit", limit], &[("PYTHONPATH", &packages)])
    };
    for (model, task, limit) in
        [("a,run", "<sums>", "2"), ("a,run", "<sums>", "4"), ("a,run/checkpoint-1", "other", "5")]
    {
        assert_says(&rate(model, task, limit), 0, &[]);
    }
    let (page, card) = (scene.read("a,run/report.html"), scene.read("a,run/policy/README.md"));
    for part in ["&lt;sums&gt;", "0.2500 ± 0.1250", "f1 (strict)", "checkpoint-1/policy after iteration 1"] {
        assert!(page.contains(part), "{part}");
    }
    assert!(!page.contains("0.5000 ±") && card.contains("0.2500 ± 0.1250") && !card.contains("other"), "{card}");
    assert_says(&rate("a,run", "sums", "0"), 1, &["lm-evaluation-harness failed"]);
    assert_says(&rate("model", "sums", "1"), 2, &["is not part of a run"]);
}
