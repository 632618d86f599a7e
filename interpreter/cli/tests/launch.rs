//! `rlhf launch`: what clusters are told.

mod common;

use common::{Ran, Scene, ran};

/// Runs `rlhf launch WORDS` with nothing else on the path.
fn launch(scene: &Scene, words: &str) -> Ran {
    let words: Vec<&str> = ["launch"].into_iter().chain(words.split(' ')).collect();
    let mut command = scene.command(&words);
    command
        .env("PATH", scene.path("bin"))
        .env("RLHF_PYTHON", "python3");
    ran(command.output().expect("rlhf starts"))
}

fn has(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part} is not in:\n{text}");
    }
}

#[test]
fn slurm_gets_a_batch_script_that_starts_a_process_a_machine() {
    let scene = Scene::new();
    let words = "slurm sums.rlhf batch=3 --nodes 4 --gpus 8 --seed 7 --print -- --partition=gpu --time=2:00:00";
    let ran = launch(&scene, words);
    assert_eq!(ran.code, 0, "{}", ran.err);
    assert!(ran.out.starts_with("#!/bin/bash\n"), "{}", ran.out);
    let parts = [
        "#SBATCH --job-name=sums\n",
        "#SBATCH --nodes=4\n",
        "#SBATCH --exclusive\n",
        "#SBATCH --gpus-per-node=8\n",
        "#SBATCH --partition=gpu\n#SBATCH --time=2:00:00\n",
        "export LIBTORCH=",
        " run sums.rlhf batch=3 --seed 7 --ranks 32 --device cuda\n",
    ];
    has(&ran.out, &parts);
    assert!(!ran.out.contains('@'), "{}", ran.out);
    let ran = launch(&scene, "slurm sums.rlhf --print -- --cpus-per-task=4");
    assert!(!ran.out.contains("--exclusive"), "{}", ran.out);
    assert!(ran.out.ends_with(" run sums.rlhf\n"), "{}", ran.out);
}

#[test]
fn kubernetes_gets_an_indexed_job_whose_pods_find_the_first() {
    let scene = Scene::new();
    let ran = launch(
        &scene,
        "kubernetes /data/My_Run.rlhf --nodes 2 --gpus 4 --image a/b:1 --quiet",
    );
    assert_eq!(ran.code, 0, "{}", ran.err);
    let parts = [
        "  name: rlhf-my-run\n",
        "  completions: 2\n",
        "image: \"a/b:1\"\n",
        r#"command: ["rlhf","run","/data/My_Run.rlhf","--quiet","--ranks","8","--device","cuda"]"#,
        "value: rlhf-my-run-0.rlhf-my-run:29500\n",
        "              nvidia.com/gpu: 4\n",
    ];
    has(&ran.out, &parts);
    assert!(!ran.out.contains('@'), "{}", ran.out);
    let help = launch(&scene, "kubernetes --help");
    assert_eq!(help.code, 0, "{}", help.err);
    has(&help.out, &["--image <IMAGE>", "--nodes <N>"]);
}

#[test]
fn a_cluster_that_is_not_here_is_named_with_a_way_out() {
    let scene = Scene::new();
    for (words, code, parts) in [
        ("slurm sums.rlhf", 1, ["`sbatch` is not here", "--print"]),
        (
            "ray sums.rlhf",
            1,
            ["`python3` cannot be started", "RLHF_PYTHON"],
        ),
        (
            "slurm sums.rlhf --nodes 3 --ranks 4",
            2,
            ["4 ranks cannot be divided", "multiple of 3"],
        ),
        ("slurm sums.rlhf --watch", 2, ["`--watch`", "this machine"]),
        ("slurm sum.rlhf", 2, ["no file `sum.rlhf`", "`sums.rlhf`"]),
        ("ray", 2, ["no program is named", "grpo"]),
    ] {
        let ran = launch(&scene, words);
        assert_eq!(ran.code, code, "{words}\n{}", ran.err);
        has(&ran.err, &parts);
    }
}

#[test]
fn a_program_with_a_mistake_waits_for_no_machine() {
    let scene = Scene::new();
    scene.write("wrong.rlhf", &common::PROGRAM.replace("mean(r)", "mean(q)"));
    let ran = launch(&scene, "slurm wrong.rlhf");
    assert_eq!(ran.code, 1);
    has(&ran.err, &["E010", "wrong.rlhf"]);
    assert!(!ran.err.contains("sbatch"), "{}", ran.err);
}

#[test]
fn help_lists_the_flags_of_the_cluster_and_of_the_run() {
    let scene = Scene::new();
    let ran = launch(&scene, "slurm --help");
    assert_eq!(ran.code, 0, "{}", ran.err);
    has(&ran.out, &["--nodes", "--seed", "--print"]);
}

#[test]
fn clusters_get_settings_with_their_values_and_secrets_by_name() {
    let scene = Scene::new();
    let reward =
        "reward fine(t: text) -> float = command(\"true\", env: [\"JUDGE\"])\nmodel policy";
    scene.write(
        "sums.rlhf",
        &common::PROGRAM.replace("model policy", reward),
    );
    // In the place of Ray's Python: it shows what any list of processes would.
    scene.rank("printf '%s' \"$4\"");
    let told = |words: &[&str]| {
        let mut command = scene.command(&[&["launch"], words].concat());
        command.envs([
            ("NCCL_IB_HCA", "mlx5"),
            ("HF_TOKEN", "hush"),
            ("JUDGE", "hush"),
        ]);
        let ran = ran(command
            .env("RLHF_PYTHON", scene.path("rank.sh"))
            .output()
            .expect("rlhf starts"));
        let all = ran.out + &ran.err;
        has(&all, &["NCCL_IB_HCA", "mlx5"]);
        assert!(!all.contains("hush"), "{all}");
        all
    };
    told(&["slurm", "sums.rlhf", "--print"]);
    has(&told(&["ray", "sums.rlhf"]), &["\"HF_TOKEN\"", "\"JUDGE\""]);
    let manifest = told(&["kubernetes", "sums.rlhf", "--image", "a"]);
    has(
        &manifest,
        &[
            "secretRef",
            "JUDGE",
            "kind: NetworkPolicy",
            "automountServiceAccountToken: false",
        ],
    );
    assert!(!manifest.contains("LIBTORCH"), "{manifest}");
}

#[test]
fn a_name_puts_no_line_into_a_batch_script() {
    let scene = Scene::new();
    scene.write("a\nb.rlhf", common::PROGRAM);
    let ran = launch(&scene, "slurm a\nb.rlhf --print");
    assert_eq!((ran.code, ran.out.as_str()), (2, ""));
    has(&ran.err, &["control character"]);
}
