//! `rlhf launch`: the jobs that it generates for SLURM, Ray and Kubernetes.

use rlhf_test_support::scripted::PROGRAM;
use rlhf_test_support::{Ran, Scene, ran};

/// Runs `rlhf launch WORDS` with nothing else on the path.
fn launch(scene: &Scene, words: &str) -> Ran {
    let words: Vec<&str> = ["launch"].into_iter().chain(words.split(' ')).collect();
    let mut command = scene.command(&words);
    command.env("PATH", scene.path("bin")).env("KEY", "secret").env("RLHF_PYTHON", "python3");
    ran(command.output().expect("rlhf starts"))
}

fn assert_contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part} is not in:\n{text}");
    }
}

#[test]
fn slurm_script_starts_one_process_per_node() {
    let scene = Scene::scripted();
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
        " run sums.rlhf batch=3 --seed 7 --ranks 32 --device cuda --restarts 3 ",
        "#SBATCH --signal=TERM@300\n#SBATCH --requeue\n#SBATCH --open-mode=append\n",
    ];
    assert_contains(&ran.out, &parts);
    assert_eq!(ran.out.matches('@').count(), 1, "{}", ran.out);

    for (words, signal) in [("-- --time=8", "TERM@120\n"), ("--notice 200 -- --time=8", "TERM@200\n")] {
        assert_contains(&launch(&scene, &format!("slurm sums.rlhf --print {words}")).out, &[signal]);
    }

    let ran = launch(&scene, "slurm sums.rlhf --no-save --print -- --cpus-per-task=4");
    assert!(!ran.out.contains("requeue"), "{}", ran.out);
    assert!(!ran.out.contains("--exclusive"), "{}", ran.out);
    assert!(ran.out.ends_with(" run sums.rlhf --no-save\n"), "{}", ran.out);
}

/// The result of running a batch script against a mock SLURM.
#[derive(Debug, PartialEq)]
struct BatchOutcome {
    code: i32,
    /// The arguments that `rlhf run` got.
    arguments: String,
    requeued: bool,
}

/// Runs the batch script of `rlhf launch slurm WORDS` as job 7, after the shell commands of `setting`.
fn batch(words: &str, setting: &str) -> BatchOutcome {
    const SLURM: &str = r#"
SLURM_JOB_ID=7 state=RUNNING requeue=1 ends=130 reaches=2
save() { mkdir -p "$1/resume-state"; echo "{\"iteration\": $2, \"evaluated\": true}" >"$1/resume-state/state.json"; }
srun() { shift 4; echo "$*"; save "$out" $reaches; return $ends; }
scontrol() { if [ "$*" = "requeue 7" ]; then touch requeued; else echo "JobState=$state Reason=None Requeue=$requeue"; fi; }
"#;
    let scene = Scene::scripted();
    let script = launch(&scene, &format!("slurm {words} --print")).out;
    let mut bash = std::process::Command::new("bash");
    bash.args(["-c", &format!("{SLURM}{setting}\n{script}")])
        .current_dir(scene.path(""))
        .env_remove("SLURM_RESTART_COUNT")
        .env_remove("SLURM_ARRAY_JOB_ID");
    let ran = ran(bash.output().expect("bash starts"));
    BatchOutcome { code: ran.code, arguments: ran.out.trim().into(), requeued: scene.exists("requeued") }
}

#[test]
fn slurm_requeues_after_a_signal_only_with_a_new_save() {
    for (setting, code, requeued) in [
        ("", 130, true),
        ("ends=137; save runs/sums-job-7 1", 137, true),
        ("ends=0", 0, false),
        ("ends=1", 1, false),
        ("save runs/sums-job-7 2", 130, false),
        // After `scancel`, and with `--no-requeue`.
        ("state=COMPLETING", 130, false),
        ("requeue=0", 130, false),
    ] {
        let outcome = batch("sums.rlhf", setting);
        assert_eq!((outcome.code, outcome.requeued), (code, requeued), "{setting}");
    }
    assert!(!batch("sums.rlhf --restarts 0", "ends=137").requeued);
}

/// Runs a batch script as job 7 on the nodes a, b and c, once for each of `starts`: shell commands in the place of `srun`. Returns
/// the changes that each start asks of `scontrol`.
fn requests_after_failures(starts: &[&str]) -> Vec<String> {
    const SLURM: &str = r#"
SLURM_JOB_ID=7
save() { mkdir -p "$out/resume-state"; echo "{\"iteration\": $1}" >"$out/resume-state/state.json"; }
record() { mkdir -p "$RLHF_FAILURE_DIR"; echo "$2" >"$RLHF_FAILURE_DIR/$1"; }
sbatch() { [ ! -e no-spare ]; }
sleep() { until [ -e hung ]; do command sleep 0.05; done; }
scontrol() {
    case $1 in
    --oneliner) echo "JobState=RUNNING Reason=None Requeue=1 ExcNodeList=$(cat excluded || echo '(null)') NodeList=a,b,c" ;;
    show) printf '%s\n' a b c ;;
    *) echo "$*" ;;
    esac
}
"#;
    let scene = Scene::scripted();
    let script = launch(&scene, "slurm sums.rlhf --restarts 2 --print").out;
    let start = |(count, srun): (usize, &&str)| {
        let text = format!("{SLURM}SLURM_RESTART_COUNT={count}\nsrun() {{ {srun}; }}\n{script}");
        let mut bash = std::process::Command::new("bash");
        let ran = ran(bash.args(["-c", &text]).env_remove("SLURM_ARRAY_JOB_ID").output().expect("bash starts"));
        assert_eq!(ran.code, 1, "{srun}: {}", ran.err);
        ran.out.trim().into()
    };
    starts.iter().enumerate().map(start).collect()
}

#[test]
fn slurm_requeues_after_cluster_faults_a_bounded_number_of_times_per_save() {
    let (starts, expected): (Vec<_>, Vec<_>) = [
        ("record 0 cluster; return 137", "requeue 7"),
        ("return 76", "requeue 7"),
        ("return 75", ""),
        ("save 4; return 75", "requeue 7"),
        ("save 5; record 0 cluster; record 1 program; return 137", ""),
    ]
    .into_iter()
    .unzip();
    assert_eq!(requests_after_failures(&starts), expected);
}

#[test]
fn slurm_requeues_when_srun_hangs_after_a_cluster_fault() {
    assert_eq!(requests_after_failures(&["record 0 cluster; touch hung; exec sleep 60"]), ["requeue 7"]);
}

#[test]
fn slurm_excludes_the_blamed_node_if_it_has_a_spare() {
    let requests = requests_after_failures(&[
        "record 0 'cluster 1'; record 1 'cluster 0'; record 2 'cluster 0'; return 76",
        "echo 'x[1-2]' >excluded; record 0 'cluster 2'; return 75",
        "save 1; touch no-spare; record 0 'cluster 2'; return 75",
    ]);
    let without = |nodes: &str| format!("requeue 7\nupdate JobId=7 ExcNodeList={nodes}");
    assert_eq!(requests, [without("a"), without("x[1-2],c"), "requeue 7".into()]);
}

#[test]
fn requeued_job_continues_in_its_first_directory() {
    for (words, first, added) in [
        ("sums.rlhf", "sums.rlhf --restarts 3 --out runs/sums-job-7", " --continue"),
        ("sums.rlhf --out it's --restarts=0", "sums.rlhf --out it's --restarts=0", " --continue"),
        ("sums.rlhf --out a --continue", "sums.rlhf --out a --continue --restarts 3", ""),
    ] {
        assert_eq!(batch(words, ""), BatchOutcome { code: 130, arguments: first.into(), requeued: true });
        assert_eq!(batch(words, "SLURM_RESTART_COUNT=1").arguments, format!("{first}{added}"));
    }
}

#[test]
fn ray_gets_a_directory_per_submission_and_restart_settings() {
    let scene = Scene::scripted();
    scene.rank("printf '%s' \"$4\"");
    let request = |words: &[&str]| -> serde_json::Value {
        let mut command = scene.command(&[&["launch", "ray", "sums.rlhf"], words].concat());
        let output = command.env("RLHF_PYTHON", scene.path("rank.sh")).output();
        serde_json::from_str(&ran(output.expect("rlhf starts")).out).expect("the driver's argument")
    };

    let first = request(&[]);
    let second = request(&[]);
    assert_ne!(first["out"], second["out"]);
    assert_contains(&first["command"].to_string(), &[&format!("\"--out\",{}]", first["out"])]);
    assert_contains(&first.to_string(), &[r#""again":["--continue"]"#, r#""restarts":3"#, r#""notice":300"#]);
    assert_contains(&request(&["--no-save"]).to_string(), &[r#""--no-save"]"#, r#""restarts":0"#]);
}

#[test]
fn kubernetes_uses_the_given_directory_volume_and_restarts() {
    let scene = Scene::scripted();
    let manifest = |words: &str| launch(&scene, &format!("kubernetes --image a {words}"));

    let ran = manifest("p.rlhf --out /data/a --volume fast:/data --restarts 5 --notice=60");
    let parts = [
        r#""p.rlhf","--out","/data/a","--restarts","5","--continue"]"#,
        "backoffLimit: 5\n",
        "terminationGracePeriodSeconds: 60\n",
        "mountPath: \"/data\"\n",
        "claimName: \"fast\"\n",
    ];
    assert_contains(&ran.out, &parts);
    assert!(!ran.err.contains("warning"), "{}", ran.err);

    let ran = manifest("--resume elsewhere/a");
    assert_contains(&ran.out, &[r#""--resume","elsewhere/a","--restarts","3"]"#]);
    assert_contains(&ran.err, &["`elsewhere/a` is not under `/runs`"]);

    let ran = manifest("p.rlhf --no-save");
    assert_contains(&ran.out, &[r#""--no-save"]"#, "backoffLimit: 0\n  template:"]);
    assert!(!ran.out.contains("claimName"), "{}", ran.out);

    for wrong in ["Fast", "fast:data", ":/data"] {
        assert_eq!(manifest(&format!("p.rlhf --volume {wrong}")).code, 2);
    }
}

#[test]
fn kubernetes_manifest_is_an_indexed_job_with_a_rendezvous_address() {
    let scene = Scene::scripted();
    let ran = launch(&scene, "kubernetes /data/My_Run.rlhf --nodes 2 --gpus 4 --image a/b:1 --quiet");
    assert_eq!(ran.code, 0, "{}", ran.err);
    let parts = [
        "  name: rlhf-my-run\n",
        "  completions: 2\n",
        "image: \"a/b:1\"\n",
        r#"command: ["rlhf","run","/data/My_Run.rlhf","--quiet","--ranks","8","--device","cuda","--restarts","3","--out","/runs/My_Run-job-$(RLHF_JOB)","--continue"]"#,
        "  backoffLimit: 3\n  podFailurePolicy:\n",
        "terminationGracePeriodSeconds: 300\n",
        "claimName: \"rlhf-runs\"\n",
        "value: rlhf-my-run-0.rlhf-my-run:29500\n",
        "              nvidia.com/gpu: 4\n",
    ];
    assert_contains(&ran.out, &parts);
    assert!(!ran.out.contains('@'), "{}", ran.out);

    let help = launch(&scene, "kubernetes --help");
    assert_eq!(help.code, 0, "{}", help.err);
    assert_contains(&help.out, &["--image <IMAGE>", "--nodes <N>"]);
}

#[test]
fn launch_reports_missing_tools_and_invalid_arguments() {
    let scene = Scene::scripted();
    for (words, code, parts) in [
        ("slurm sums.rlhf", 1, ["`sbatch` was not found", "--print"]),
        ("ray sums.rlhf", 1, ["`python3` cannot be started", "RLHF_PYTHON"]),
        ("slurm sums.rlhf --nodes 3 --ranks 4", 2, ["4 ranks cannot be divided", "multiple of 3"]),
        ("slurm sums.rlhf --watch", 2, ["`--watch`", "this machine"]),
        ("slurm sum.rlhf", 2, ["no file `sum.rlhf`", "`sums.rlhf`"]),
        ("ray", 2, ["no program was given", "grpo"]),
    ] {
        let ran = launch(&scene, words);
        assert_eq!(ran.code, code, "{words}\n{}", ran.err);
        assert_contains(&ran.err, &parts);
    }
}

#[test]
fn launch_refuses_an_invalid_program_before_submitting() {
    let scene = Scene::scripted();
    scene.write("wrong.rlhf", &PROGRAM.replace("mean(r)", "mean(q)"));
    let ran = launch(&scene, "slurm wrong.rlhf");
    assert_eq!(ran.code, 1);
    assert_contains(&ran.err, &["E010", "wrong.rlhf"]);
    assert!(!ran.err.contains("sbatch"), "{}", ran.err);
}

/// Runs `rlhf launch` with the same words for every kind of cluster. Standard output has the job, without quotes and commas.
fn on_all_clusters(scene: &Scene, words: &str) -> [Ran; 3] {
    scene.rank("printf '%s' \"$4\"");
    ["slurm --print", "ray", "kubernetes --image a"].map(|cluster| {
        let line = format!("launch {cluster} {words}");
        let mut command = scene.command(&Vec::from_iter(line.split(' ')));
        let mut ran = ran(command.env("RLHF_PYTHON", scene.path("rank.sh")).output().expect("rlhf starts"));
        ran.out = ran.out.replace("\",\"", " ");
        ran.err = Vec::from_iter(ran.err.split_whitespace().filter(|word| *word != "│")).join(" ");
        ran
    })
}

#[test]
fn launch_passes_all_reserved_devices_to_the_plan_search() {
    let scene = Scene::scripted();
    for ran in on_all_clusters(&scene, "sums.rlhf --on 2x2:cpu --plan auto") {
        assert_contains(&ran.out, &["--on 2x2:cpu --plan auto --ranks 4"]);
        assert!(!ran.err.contains("warning"), "{}", ran.err);
    }
    for flags in ["--nodes 2 --gpus 8", "--on 2x8:h100-80g"] {
        let ran = launch(&scene, &format!("slurm sums.rlhf {flags} --plan auto --print"));
        assert_contains(&ran.out, &["--nodes=2\n", "--gpus-per-node=8\n", "--ranks 16"]);
    }
}

#[test]
fn launch_refuses_a_job_that_cannot_start() {
    let scene = Scene::scripted();
    scene.write("other.jsonl", &"{\"question\": \"a\"}\n".repeat(2));
    scene.write("small.toml", "kind = \"h100-80g\"\nmemory_gb = 0.001\n");
    for (words, code, part) in [
        ("--nodes 2 --gpus 4 --layout t8", 1, "P202"),
        ("sums=other.jsonl", 1, "D301"),
        ("--on small.toml", 1, "P201"),
        ("--on small.toml --plan auto", 1, "P201"),
        ("--gpus 2 --ranks 4", 2, "the plan has 4 ranks, and the job has 2 GPUs"),
        ("--nodes 4 --on 2x8:h100-80g", 2, "describes 2 nodes with 8 GPUs, and the job has 4 nodes"),
        ("--keep-best reward", 2, "no evaluation logs"),
    ] {
        for ran in on_all_clusters(&scene, &format!("sums.rlhf {words}")) {
            assert_eq!((ran.code, ran.out.as_str()), (code, ""), "{words}: {}", ran.err);
            assert_contains(&ran.err, &[part]);
        }
    }
    assert_contains(&launch(&scene, "slurm sums.rlhf --out model").err, &["is not empty"]);
}

#[test]
fn launch_warns_of_idle_devices_and_of_files_that_only_nodes_may_have() {
    let scene = Scene::scripted();
    scene.write(
        "plan.rlhf",
        "place sums on cluster(gpus: 4) {\n roll on gpus(0, 1) { dp: 1 }\n train policy on gpus(1, 2) { dp: 1 }\n}\n",
    );
    for (words, part) in [
        ("--on 2x4:cpu --layout d2", "uses 2 of the job's 8 CPU ranks, and leaves CPU ranks 1 to 3 idle on each node"),
        ("--on 2x2:cpu --plan plan.rlhf", "leaves ranks 2 to 3 of 4 idle"),
        ("sums=/local/rows.jsonl", "if it holds on the nodes too"),
        ("sums=/local/dataset", "first checked on the nodes"),
        ("base=/local/model", "if it holds on the nodes too"),
    ] {
        for ran in on_all_clusters(&scene, &format!("sums.rlhf {words}")) {
            assert_eq!(ran.code, 0, "{words}: {}", ran.err);
            assert_contains(&ran.err, &[part]);
        }
    }
}

#[test]
fn launch_warns_if_reserved_and_planned_devices_differ() {
    let scene = Scene::scripted();
    let warnings = |words: &str| launch(&scene, &format!("slurm sums.rlhf --print --nodes 2 {words}")).err;

    assert_contains(&warnings("-- --gres=gpu:8"), &["without sbatch's `--gres=gpu:8`"]);
    assert_contains(&warnings("--gpus 2 --device cpu"), &["leave all GPUs of `--gpus 2` idle"]);
    assert_contains(&warnings("--device cuda"), &["reserves none"]);
    for option in ["--gpus-per-node=4", "-N 3", "--nodes=1-2", "--gres gpu:h100:8", "-G2"] {
        assert_contains(&warnings(&format!("--gpus 2 -- {option}")), &[&format!("without sbatch's `{option}`")]);
    }

    let agreeing = warnings("--gpus 2 -- -N2 --gres=gpu:h100:2 --gpus 4");
    assert!(!agreeing.contains("without sbatch's"), "{agreeing}");
}

#[test]
fn help_lists_the_flags_of_the_cluster_and_of_the_run() {
    let scene = Scene::scripted();
    let ran = launch(&scene, "slurm --help");
    assert_eq!(ran.code, 0, "{}", ran.err);
    assert_contains(&ran.out, &["--nodes", "--seed", "--print"]);
}

#[test]
fn launch_forwards_settings_by_value_and_secrets_by_name() {
    let scene = Scene::scripted();
    let reward = "reward fine(t: text) -> float = command(\"true\", env: [\"JUDGE\"])\nmodel policy";
    scene.write("sums.rlhf", &PROGRAM.replace("model policy", reward));
    // This script replaces Ray's Python and prints its argument, which `ps` would show to anyone.
    scene.rank("printf '%s' \"$4\"");
    let launch_output = |words: &[&str]| {
        let mut command = scene.command(&[&["launch"], words].concat());
        command.envs([("NCCL_IB_HCA", "mlx5"), ("HF_TOKEN", "hush"), ("JUDGE", "hush")]);
        let ran = ran(command.env("RLHF_PYTHON", scene.path("rank.sh")).output().expect("rlhf starts"));
        let output = ran.out + &ran.err;
        assert_contains(&output, &["NCCL_IB_HCA", "mlx5"]);
        assert!(!output.contains("hush"), "{output}");
        output
    };

    launch_output(&["slurm", "sums.rlhf", "--print"]);
    assert_contains(&launch_output(&["ray", "sums.rlhf"]), &["\"HF_TOKEN\"", "\"JUDGE\""]);
    let manifest = launch_output(&["kubernetes", "sums.rlhf", "--image", "a"]);
    assert_contains(&manifest, &["secretRef", "JUDGE", "kind: NetworkPolicy", "automountServiceAccountToken: false"]);
    assert!(!manifest.contains("LIBTORCH"), "{manifest}");
}

#[test]
fn launch_seals_the_texts_of_an_unknown_program_and_refuses_secrets_in_options() {
    let scene = served();
    let ran = launch(&scene, "kubernetes /data/p.rlhf licence=hush lr=1e-5 --image a");
    assert_contains(&ran.out, &["\"licence=~sealed~", "\"lr=1e-5\""]);
    assert_contains(&ran.err, &["RLHF_SEALING_KEY", "kubectl create secret"]);

    for options in ["--gpus 1 --servers 1 --server-options=--api-key=hush", "-- --export=ALL,DB_PASSWORD=hush"] {
        let ran = launch(&scene, &format!("slurm served.rlhf --print {options}"));
        assert_eq!((ran.code, ran.out.as_str()), (2, ""));
        assert!(ran.err.contains("secret") && !ran.err.contains("hush"), "{}", ran.err);
    }
}

#[test]
fn sglang_gets_its_keys_outside_the_command_line() {
    let scene = served();
    scene.write("served.rlhf", &scene.read("served.rlhf").replace("vllm(", "sglang("));
    let server = "import sys\nprint('secret' in str(sys.orig_argv), *sys.argv[-4:])\n";
    scene.write("sglang/launch_server.py", server);
    let script = launch(&scene, "slurm served.rlhf --gpus 1 --servers 1 --no-save --print").out;

    let slurm = "export KEY=secret\nsrun() { \"${@:4}\"; }\nexec() { wait; }\n";
    let mut bash = std::process::Command::new("bash");
    let ran = ran(bash.args(["-c", &format!("{slurm}{script}")]).output().expect("bash starts"));
    assert_eq!(ran.out, "False --api-key secret --admin-api-key secret\n", "{}", ran.err);
}

#[test]
fn slurm_refuses_a_program_name_with_a_newline() {
    let scene = Scene::scripted();
    scene.write("a\nb.rlhf", PROGRAM);
    let ran = launch(&scene, "slurm a\nb.rlhf --print");
    assert_eq!((ran.code, ran.out.as_str()), (2, ""));
    assert_contains(&ran.err, &["control character"]);
}

/// A scene with `served.rlhf`, which samples through vLLM.
fn served() -> Scene {
    let scene = Scene::scripted();
    let program = r#"
data sums = jsonl("sums.jsonl") { question: text }
model policy = causal("org/it's", lora: { rank: 20 }, optim: adamw(1e-5))
step over sums[B: 2], iterations: 1 {
  roll = generate(policy, question, engine: vllm("http://localhost:8100", token: "KEY"))[T: ..4]
  train policy { minimize -mean(logp(policy, roll)) }
}
"#;
    scene.write("served.rlhf", program);
    scene
}

#[test]
fn slurm_starts_servers_on_their_own_gpus_and_passes_their_urls() {
    const SLURM: &str = r#"
export CUDA_VISIBLE_DEVICES=2,3,4,5,6,7 KEY=secret
vllm() { echo "on $CUDA_VISIBLE_DEVICES with $VLLM_API_KEY: $*"; }
export -f vllm
srun() { if [ $1 = --overlap ]; then "${@:4}"; else echo "run through$RLHF_SERVERS: $*"; fi; }
scontrol() { echo a b; }
"#;
    let scene = served();
    let script = launch(
        &scene,
        "slurm served.rlhf --nodes 2 --gpus 2 --servers 2 --server-gpus 2 --server-options --enforce-eager --print",
    )
    .out;
    assert_contains(&script, &["--gpus-per-node=6", "--ranks 4"]);

    let mut bash = std::process::Command::new("bash");
    let output = ran(bash.args(["-c", &format!("{SLURM}{script}")]).output().expect("bash starts")).out;
    assert_contains(
        &output,
        &[
            "on 4,5 with secret: serve org/it's",
            "--max-lora-rank 32",
            "--port 8101 --tensor-parallel-size 2 --enforce-eager",
            "run through http://a:8100 http://b:8100 http://a:8101 http://b:8101:",
        ],
    );
    assert_eq!(output.matches("on 6,7 ").count(), 4, "a server is restarted three times");
    assert!(!output.contains("--server"), "{output}");
}

#[test]
fn kubernetes_runs_servers_as_sidecars_that_see_the_run_directory() {
    let scene = served();
    let manifest =
        launch(&scene, "kubernetes served.rlhf --image own --nodes 2 --gpus 1 --servers 1 --server-image theirs").out;
    let (sidecars, run) = manifest.split_once("      containers:").expect("a container");
    assert_contains(
        sidecars,
        &["initContainers:", "restartPolicy: Always", "image: \"theirs\"", "--port 8100", "mountPath: \"/runs\""],
    );
    assert_contains(
        run,
        &["image: \"own\"", "http://rlhf-served-0.rlhf-served:8100 http://rlhf-served-1.rlhf-served:8100"],
    );
    assert_contains(&launch(&scene, "kubernetes grpo --image own --gpus 1 --servers 1").err, &["with one engine"]);
}
