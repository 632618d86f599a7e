//! The machines of a run have the same inputs, and the run records their number.

use std::process::Stdio;

use rlhf_test_support::{Checkpoint, Ran, Scene, executable, ran};

use super::{assert_says, scene, shell, words};

/// A scene with a copy of all inputs in each of the folders `0` and `1`.
fn two_machines() -> Scene {
    let scene = scene("pass");
    scene.write(
        "score.py",
        "import importlib\nimportlib.import_module('hid' + 'den')\ndef score(t):\n    return len(t)\n",
    );
    scene.write("hidden.py", "");
    shell(&scene, "for node in 0 1; do mkdir $node; cp -R p.rlhf *.py sums.jsonl model $node; done");
    scene
}

/// Runs one process in each folder, which names its data by an absolute path. A folder's `rank.sh` starts its rank.
fn run_on_both(scene: &Scene) -> [Ran; 2] {
    let meet = rlhf_comm::gloo::meeting_point();
    let processes = ["0", "1"].map(|node| {
        let mut command = scene.command(&words("run p.rlhf --threads 1 --iterations 1 --out ../run"));
        command.arg(format!("sums={}", scene.path(node).join("sums.jsonl").display()));
        command.envs([("RLHF_TASK", node), ("RLHF_TASKS", "2"), ("RLHF_MACHINES", "2"), ("RLHF_MEET", &meet)]);
        command.envs(scene.path(node).join("rank.sh").canonicalize().map(|script| ("RLHF_RANK", script)));
        command.current_dir(scene.path(node)).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("rlhf starts")
    });
    processes.map(|process| ran(process.wait_with_output().expect("it ends")))
}

#[test]
fn machines_accept_equal_inputs_at_different_paths() {
    let scene = two_machines();
    for ran in run_on_both(&scene) {
        assert_eq!(ran.code, 0, "{}", ran.err);
    }
    assert!(scene.read("run/plan.rlhf").contains("cluster(nodes: 2, gpus: 1)"));
}

#[test]
fn slow_input_mismatch_between_machines_names_the_file() {
    for (change, file) in [
        ("sort -r sums.jsonl >1/sums.jsonl", "sums.jsonl`"),
        ("echo 'x = 1' >>1/score.py", "`score.py`"),
        ("echo 'x = 1' >>1/hidden.py", "`hidden.py`"),
        ("echo >>1/model/tokenizer.json", "`tokenizer.json` in the configuration or tokenizer of `./model`"),
        ("cp other/model.safetensors 1/model", "`model.safetensors` in the checkpoint `./model`"),
        ("sed 's/G: 2/G: 3/' p.rlhf >1/p.rlhf", "`p.rlhf`"),
        ("cp rank.sh 1", "and 0.0.1)"),
    ] {
        let scene = two_machines();
        Checkpoint::new(77).write(&scene.path("other"));
        scene.rank(&format!(
            r#"sed -i.old 's/"version":"[^"]*"/"version":"0.0.1"/' "$2"; exec '{}' "$@""#,
            executable("rlhf-rank").display()
        ));
        shell(&scene, change);

        let [first, second] = run_on_both(&scene);
        assert_says(&first, 1, "do not have the same version of");
        assert_says(&second, 1, &format!("{file}: rank 1 on {} differs", rlhf_base::host_name()));
        assert!(!scene.exists("run/policy"));
    }
}
