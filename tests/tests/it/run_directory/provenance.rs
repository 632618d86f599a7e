//! A run records its inputs and its diagnostics, and what compares runs reads them.

use rlhf_driver::RunDir;
use serde_json::Value;

use super::{PROGRAM, assert_says, scene, shell, words};

#[test]
fn manifest_lists_local_code_and_resume_reports_changes() {
    let scene = scene(
        "sys.path.append('far'); __import__('hidden'); open('made.py', 'w'); import rules.first; __import__('made')",
    );
    let command = "reward other(t: text) -> float = command(\"sh wrap.sh calls.txt\")";
    scene.write("p.rlhf", &(PROGRAM.replace("own(roll.text)", "own(roll.text) + other(roll.text)") + command));
    scene.write("wrap.sh", "exec python3 \"$(dirname $0)/grade.py\"\n");
    scene.write("grade.py", "import sys, scale as s\nfor line in sys.stdin: print(1)\n");
    scene.write("rules/first.py", "def never():\n    from .second import x\n");
    for name in ["far/hidden.py", "rules/second.py", "scale.py", "unused.py", "calls.txt"] {
        scene.write(name, "x = 1\n");
    }
    scene.train(&words("p.rlhf --out run --iterations 3"));

    let manifest: Value = serde_json::from_str(&scene.read("run/manifest.json")).expect("JSON");
    let inputs = manifest["inputs"].as_array().expect("a list").iter();
    let inputs = Vec::from_iter(inputs.map(|input| ["sha256", "path"].map(|key| input[key].as_str().expect("a text"))));
    let expected =
        "far/hidden.py grade.py rules/first.py rules/second.py scale.py score.py wrap.sh sums.jsonl ./model ./model";
    assert_eq!(Vec::from_iter(inputs.iter().map(|[_, path]| *path)), words(expected));
    scene.write("sums.txt", &String::from_iter(inputs[..8].iter().map(|input| input.join("  ") + "\n")));
    shell(&scene, "sha256sum --check --quiet sums.txt");

    shell(&scene, "echo | tee -a far/hidden.py scale.py unused.py model/tokenizer_config.json");
    scene.train(&words("--resume run"));
    let diagnostics = RunDir::new(scene.path("run")).diagnostics();
    let changed = diagnostics
        .iter()
        .filter_map(|diagnostic| diagnostic.message.strip_suffix(" has changed since the run read it"));
    assert_eq!(
        Vec::from_iter(changed),
        ["`far/hidden.py`", "`scale.py`", "the configuration or tokenizer of `./model`"]
    );
}

#[test]
fn runs_with_different_inputs_are_not_aggregated() {
    let scene = scene("pass");
    assert_eq!(scene.rlhf(&words("sweep p.rlhf --seeds 1 --threads 1 --out s")).code, 0);
    for (file, name) in [("score.py", "score.py"), ("sums.jsonl", "sums.jsonl"), ("model/model.safetensors", "./model")]
    {
        shell(&scene, &format!("cp {file} original; echo >> {file}"));
        assert_says(&scene.rlhf(&words("sweep p.rlhf --seeds 2 --out s")), 2, &format!("`{name}` has changed since"));
        shell(&scene, &format!("cp original {file}"));
    }

    for (seed, is_same) in [("1", true), ("2", false)] {
        scene.train(&["p.rlhf", "--seed", seed, "--out", seed]);
        scene.rlhf(&["report", "s/seed-0", seed]);
        let page = scene.read("comparison.html");
        assert_eq!(page.contains("<polygon class=\"band"), is_same);
        assert_eq!(page.contains("different versions of <code>score.py"), !is_same);
        shell(&scene, "echo >> score.py");
    }
}

#[test]
fn sweep_stops_when_an_input_is_edited() {
    let scene = scene("print(file=open(__file__, 'a'), flush=True)");
    assert_says(&scene.rlhf(&words("sweep p.rlhf --seeds 2 --threads 1 --out s")), 1, "`score.py` has changed since");
    assert!(scene.exists("s/seed-0/policy") && !scene.exists("s/seed-1"));
}

#[test]
fn warnings_are_stored_and_shown_escaped_at_the_top_of_reports() {
    let scene = scene("raise ValueError('<script>')");
    scene.write("p.rlhf", &PROGRAM.replace("workers: 1", "workers: 1, timeout: 99, otherwise: 0"));
    assert_eq!(scene.rlhf(&words("sweep p.rlhf --seeds 1 --threads 1 --quiet --out s")).code, 0);
    let diagnostics = RunDir::new(scene.path("s/seed-0")).diagnostics();
    assert!(
        diagnostics
            .iter()
            .any(|diagnostic| diagnostic.code == "R403" && diagnostic.iteration == 2 && diagnostic.line == Some(5)),
        "{diagnostics:?}"
    );

    scene.rlhf(&words("report s/seed-0"));
    for page in ["s/report.html", "s/seed-0/report.html"].map(|name| scene.read(name)) {
        let (top, _) = page.split_once("<svg").expect("a curve");
        assert!(top.contains("R403") && top.contains("&lt;script&gt;") && !page.contains("<script>"));
    }
}

#[test]
fn slow_check_reports_untried_rewards_and_waits_for_slow_imports() {
    let scene = scene("pass");
    assert_says(&scene.rlhf(&words("check p.rlhf --scripts")), 0, "`own` was not tried, since it gets no column");

    let with_answers = PROGRAM.replace(": text", ": text, answer: text").replace("roll.text", "roll.text, answer");
    scene.write("p.rlhf", &with_answers);
    scene.write("score.py", "import time\ntime.sleep(11)\nimport absent\ndef score(t, answer): return 1\n");
    assert_says(&scene.rlhf(&words("check p.rlhf --scripts")), 1, "No module named 'absent'");

    scene.write("score.py", "import time\ndef score(t, answer): time.sleep(99)\n");
    assert_says(&scene.rlhf(&words("check p.rlhf --scripts")), 0, "`own` was not tried: a call took longer");
}
