//! The counts that ranks report: the planner forecasts them, and a rank under `--only-rank` has those that it has among real peers.

use rlhf_plan::counts::{Counts, RankCounts};
use rlhf_plan::job::rank_counts;
use rlhf_plan::layout::Layout;
use rlhf_test_support::{Checkpoint, Scene};
use serde_json::{Value, json};

/// All responses have one length and no two prompts begin alike, so the work does not depend on what is sampled.
const EVEN: &str = r#"
data rows = jsonl("rows.jsonl") { question: text }
model policy = causal("./model", optim: adamw(1e-5))
model anchor = frozen(policy)
step over rows[B: 4], iterations: 3 {
  roll = generate(policy, question, temperature: 1, min_tokens: 6)[T: ..6]
  ref  = logp(anchor, roll)
  train policy {
    minimize mean((logp(policy, roll) - ref + 1) ^ 2)
  }
}
place mixed on cluster(gpus: 4) {
  roll on gpus(0, 4) { dp: 2, pp: 2 }
  ref on gpus(0, 4) { dp: 2, tp: 2 }
  train policy on gpus(0, 4) { dp: 2, pp: 2, zero: 3 }
}
"#;

fn scene(program: &str) -> Scene {
    let scene = Scene::new();
    scene.write("main.rlhf", program);
    let row = |first: char| format!("{{\"question\": \"{first} + 1 =\"}}\n");
    scene.write("rows.jsonl", &String::from_iter(('1'..='8').map(row)));
    scene
}

fn counts(scene: &Scene, run: &str, rank: usize) -> RankCounts {
    let text = scene.read(&format!("{run}/{}", rank_counts(rank)));
    serde_json::from_str(&text).expect("a rank's counts")
}

#[test]
fn only_rank_flag_matches_real_counts_and_leaves_no_checkpoint() {
    let scene = scene(EVEN);
    let run = ["main.rlhf", "--iterations", "2", "--out"];
    scene.train(&[&run[..], &["all"]].concat());
    let real_counts = Vec::from_iter((0..4).map(|rank| counts(&scene, "all", rank)));
    let moved = real_counts.iter().map(|rank| rank.calls["move policy"].weight_bytes);
    let reported = scene.metrics("all", "step").into_iter().filter_map(|step| step["moved_bytes"].as_u64());
    assert_eq!(reported.sum::<u64>(), moved.sum::<u64>());

    for rank in [0, 3] {
        let out = rank.to_string();
        scene.train(&[&run[..], &[&out, "--only-rank", &out]].concat());
        let alone = counts(&scene, &out, rank);
        let real = &real_counts[rank];
        let model_counts = |counts: Counts| Counts { value_bytes: 0, text_tokens: 0, ..counts };
        for call in ["roll", "ref", "train policy", "move policy"] {
            let [alone, real] = [&alone, real].map(|counts| model_counts(counts.calls[call]));
            assert_eq!(alone, real, "`{call}` on rank {rank}");
            assert!(real.bytes() > 0, "`{call}` on rank {rank}");
        }

        // It saves after both iterations, and the whole run after the last.
        assert_eq!(alone.saved_bytes, 2 * real.saved_bytes);
        assert!(alone.peak_memory >= alone.idle_memory && alone.idle_memory > 0);

        for name in ["policy", "resume-state"] {
            assert!(scene.path(&format!("all/{name}")).is_dir());
            assert!(!scene.path(&format!("{out}/{name}")).exists());
        }
        let manifest = scene.read(&format!("{out}/manifest.json"));
        assert!(manifest.contains(&format!("\"only_rank\": {rank}")));
    }

    let like = scene.rlhf(&["plan", "main.rlhf", "--like", "0"]);
    assert!(like.code == 2 && like.err.contains("synthetic"), "{like:?}");

    scene.train(&[&run[..], &["0", "--continue", "--layout", "d1"]].concat());
    assert!(scene.path("0/policy").is_dir(), "the real run begins anew");
}

/// Sampling with its reward, a teacher and training, each on other ranks.
const APART: &str = r#"
use std.kl { full_kl }
data sums = jsonl("sums.jsonl") { question: text }
reward length(response: text) -> float = python("length.py:score", workers: 2)
model policy = causal("./model", optim: adamw(1e-5))
model teacher = causal("./model")
step over sums[B: 4], iterations: 2 {
  roll = generate(policy, question, temperature: 1)[G: 2, T: ..6]
  r    = length(roll.text)
  ref  = logp(teacher, roll)
  q    = logp(teacher, roll)[V]
  train policy {
    minimize mean(full_kl(logp(policy, roll)[V], q, V) - (r + ref) * logp(policy, roll))
  }
  log reward: mean(r)
}
place apart on cluster(gpus: 5) {
  roll on gpus(0, 2) { dp: 2 }
  ref on gpus(2, 3)
  train policy on gpus(3, 5) { dp: 2 }
}
"#;

#[test]
fn only_rank_flag_synthesizes_the_results_of_other_ranks() {
    let scene = scene(APART);
    scene.write("length.py", "def score(response):\n    print('scored')\n    return len(response)\n");
    for (rank, call) in [(1, "roll"), (4, "train policy")] {
        let out = rank.to_string();
        scene.train(&["main.rlhf", "--out", &out, "--only-rank", &out]);
        assert!(counts(&scene, &out, rank).calls[call].tokens > 0);
        assert_eq!(scene.metrics(&out, "step").len(), 2);
    }
    assert!(scene.read("1/rewards.log").contains("scored"));
}

#[test]
fn only_rank_flag_needs_a_rank_of_the_plan_and_a_new_run() {
    let scene = scene(EVEN);
    for (words, expected) in [
        ("main.rlhf --only-rank 4", "a plan for at least 5 ranks"),
        ("main.rlhf --only-rank 0 --layout d1", "at least 2 ranks"),
        ("main.rlhf --only-rank 0 --keep 1", "cannot be used with"),
        ("--resume run --only-rank 0", "cannot be used with"),
    ] {
        let ran = scene.rlhf(&Vec::from_iter(["run"].into_iter().chain(words.split(' '))));
        assert!(ran.code == 2 && ran.err.contains(expected), "{words}: {ran:?}");
    }
}

/// Prompts and responses of uneven length, with a call that only scores and two updates.
const UNEVEN: &str = r#"
param base: checkpoint = "./model"
data sums = jsonl("sums.jsonl") { question: text }
model policy = causal(base, optim: adamw(1e-5))
model anchor = frozen(policy)
step over sums[B: 6], iterations: 1 {
  roll = generate(policy, question, temperature: 1, stop: ["a", "e", "i", "o", "u", "n", "r", "s", "t", "l"])[G: 3, T: ..30]
  ref  = logp(anchor, roll)
  train policy, minibatch: 3, shuffle: false {
    minimize mean((logp(policy, roll) - ref + 1) ^ 2)
  }
}
data held = jsonl("rows.jsonl") { question: text }
eval every 1 over held {
  roll = generate(policy, question, temperature: 0)[T: ..2]
  ref  = logp(anchor, roll)
  log ref: mean(ref)
}
"#;

/// Runs a model under a layout, and holds the planner's counts for that run's lengths to those of every rank.
fn assert_planned(scene: &Scene, model: &str, layout: &str) {
    let base = format!("base=./{model}");
    let out = format!("{model}-{layout}");
    let rlhf = |verb: &str, flags: &[&str]| {
        let mut command = scene.command(&[verb, "main.rlhf", &base, "--layout", layout]);
        let ran = command.args(flags).env("RLHF_TEST_SIZES", "small").output();
        let ran = ran.expect("rlhf starts");
        assert!(ran.status.success(), "{out}: {ran:?}");
        ran.stdout
    };

    rlhf("run", &["--out", &out, "--threads", "1", "--no-save"]);
    let plan = rlhf("plan", &["--like", &out, "--json"]);
    let plan: Value = serde_json::from_slice(&plan).expect("a plan as JSON");

    let ranks = layout.parse::<Layout>().expect("a layout").ranks();
    let planned = plan["counts"].as_array().expect("a list");
    assert_eq!(planned.len(), 2 * ranks, "{out}");
    for entry in planned {
        let call = entry["call"].as_str().expect("a call");
        let rank = entry["rank"].as_u64().expect("a rank");
        let counted = json!(counts(scene, &out, rank as usize).calls[call]);
        assert!(counted["micro_batches"].as_u64() > Some(1), "{out}");

        let fields = ["micro_batches", "tokens", "gathers", "weight_bytes"];
        assert_eq!(
            fields.map(|field| (field, &entry[field])),
            fields.map(|field| (field, &counted[field])),
            "{out}: the planner and rank {rank}, in `{call}`"
        );
    }
}

#[test]
fn planner_counts_match_rank_counts() {
    assert_planned(&scene(UNEVEN), "model", "d2z3");
}

#[test]
fn planner_counts_include_environment_replies() {
    let program =
        UNEVEN.replace("question, temperature: 1, stop", "chat(question), with: game(question), temperature: 1, stop");
    let scene = scene(&format!("env game(question: text) = python(\"game.py:Game\", turns: 2)\n{program}"));
    let game = "class Game:
    def reset(self, question): pass
    def step(self, text): return 'no ' * 20, 0, False
";
    scene.write("game.py", game);
    assert_planned(&scene, "model", "d2");
}

#[test]
fn slow_planner_counts_match_under_twelve_layouts() {
    let scene = scene(UNEVEN);
    let mut tied = Checkpoint::new(7);
    tied.config["tie_word_embeddings"] = true.into();
    tied.tensors.remove("lm_head.weight");
    tied.write(&scene.path("tied"));
    Checkpoint::new(7).with_experts(4).write(&scene.path("moe"));

    let plans: [(&str, &[&str]); 3] = [
        ("model", &["d3", "d2t2z1sp", "d3z2", "d2t2z3rc", "d2p2z3", "d4c2z1", "d2m1z2"]),
        ("tied", &["d2p2z1", "t2p2"]),
        ("moe", &["d2e2", "d4e2z3", "d2t2e4z2sp"]),
    ];
    for (model, layouts) in plans {
        for layout in layouts {
            assert_planned(&scene, model, layout);
        }
    }
}

#[test]
fn frozen_model_has_its_own_context_parallelism() {
    for (anchor_cp, policy_cp) in [(2, 1), (1, 2)] {
        let scene = scene(&format!(
            "{UNEVEN}
place both on cluster(gpus: 2) {{
  roll on gpus(0, 2) {{ dp: 2 }}
  ref on gpus(0, 2) {{ dp: 2, cp: {anchor_cp} }}
  train policy on gpus(0, 2) {{ dp: 2, cp: {policy_cp} }}
}}"
        ));
        scene.train(&["main.rlhf", "--out", "run", "--no-save"]);

        let calls = counts(&scene, "run", 0).calls;
        let gathers_keys = ["ref", "train policy"].map(|call| calls[call].activation_bytes > 0);
        assert_eq!(gathers_keys, [anchor_cp > 1, policy_cp > 1]);
    }
}
