//! Finding plans, pricing them, and drawing what a run did.

use rlhf_test_support::Scene;
use serde_json::Value;

fn assert_contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part} is not in:\n{text}");
    }
}

/// A directory that holds no more than a configuration.
fn write_config(scene: &Scene, name: &str, layers: u32) {
    let text = format!(
        "{{\"hidden_size\": 4096, \"num_attention_heads\": 32, \"num_key_value_heads\": 8, \
         \"num_hidden_layers\": {layers}, \"intermediate_size\": 14336, \"vocab_size\": 128256}}"
    );
    scene.write(&format!("{name}/config.json"), &text);
}

const PROGRAM: &str = "data sums = jsonl(\"sums.jsonl\") { question: text }
model policy = causal(\"large\", dtype: bf16, optim: adamw(1e-6))

step over sums[B: 64], iterations: 1 {
  roll = generate(policy, question, temperature: 1)[G: 4, T: ..256]
  r    = len(roll, T)
  train policy, minibatch: 16 { minimize mean(mean(logp(policy, roll) * r, T), [B, G]) }
  log reward: mean(r)
}
";

fn scene() -> Scene {
    let scene = Scene::scripted();
    write_config(&scene, "large", 32);
    scene.write("large.rlhf", PROGRAM);
    scene.write("sums.jsonl", &"{\"question\": \"1 + 1 =\"}\n".repeat(64));
    scene
}

#[test]
fn plan_needs_only_a_config_and_writes_a_usable_file() {
    let scene = scene();
    let words = ["plan", "large.rlhf", "--on", "8:h100-80g", "-o", "best.rlhf"];
    let search = scene.rlhf(&words);
    assert_eq!(search.code, 0, "{}", search.err);
    let last = search.out.lines().last().unwrap_or_default();
    assert_contains(last, &[" s to ", "s per iteration, ", "% busy, peak ", "of 85.5 GB (estimated)"]);
    assert_contains(&search.out, &["device: \"h100-80g\"", "also tried"]);
    assert_contains(&search.out, &["no run on these devices has confirmed it", "loads 16.1 GB", "saves 112 GB"]);

    let saved = scene.read("best.rlhf");
    let lists = scene.rlhf(&["graph", "large.rlhf", "--program", "--plan", "best.rlhf"]);
    assert_eq!(lists.code, 0, "{}", lists.err);

    // A repeated search reports an unchanged plan.
    let again = scene.rlhf(&[&words[..], &["--detailed-exitcode"]].concat());
    assert_eq!((again.code, scene.read("best.rlhf")), (0, saved.clone()));
    assert_contains(&again.out, &["the saved plan is the same"]);

    scene.write("best.rlhf", &saved.replace("dp:", "tp:"));
    let other = scene.rlhf(&[&words[..], &["--detailed-exitcode"]].concat());
    assert_eq!(other.code, 3);
    assert_contains(&other.out, &["-   ", "+   "]);
}

#[test]
fn plan_estimates_and_draws_a_given_layout() {
    let scene = scene();
    let seconds = |layout: &str| -> f64 {
        let on = ["--on", "8:h100-80g", "--json", "--layout", layout];
        let ran = scene.rlhf(&[&["plan", "large.rlhf"], &on[..]].concat());
        assert_eq!(ran.code, 0, "{}", ran.err);
        let forecast: Value = serde_json::from_str(&ran.out).expect("JSON");
        assert_eq!(forecast["format_version"], 1);
        let range = &forecast["range"];
        assert_eq!(range["confirmed"], false);
        let seconds = forecast["seconds"].as_f64();
        assert!(range["low"].as_f64() < seconds && seconds < range["high"].as_f64());
        seconds.expect("a number")
    };
    assert!(seconds("t8") < seconds("p8"));

    let measured = scene.rlhf(&["plan", "large.rlhf", "--on", "h200"]);
    assert_contains(&measured.out, &["calibrated on one H200\n"]);

    let given = ["--on", "2x4:h200", "--layout", "t4p2", "--output", "plan.rlhf"];
    let ran = scene.rlhf(&[&["plan", "large.rlhf"], &given[..]].concat());
    assert_eq!(ran.code, 0, "{}", ran.err);
    assert_contains(&scene.read("plan.rlhf"), &["cluster(nodes: 2, gpus: 4"]);

    let files = ["--html", "plan.html", "--svg", "plan.svg"];
    let ran = scene.rlhf(&[&["plan", "large.rlhf", "--on", "2x8:h200"], &files[..]].concat());
    assert_eq!(ran.code, 0, "{}", ran.err);
    assert_contains(
        &scene.read("plan.html"),
        &["<!DOCTYPE html>", "train policy", "No run on these devices has confirmed"],
    );
    assert_contains(&scene.read("plan.svg"), &["<svg", "roll"]);
}

#[test]
fn plan_refuses_invalid_requests_with_advice() {
    let scene = scene();
    let refused = |words: &[&str], code: i32, parts: &[&str]| {
        let ran = scene.rlhf(&[&["plan", "large.rlhf"], words].concat());
        assert_eq!(ran.code, code, "{words:?}\n{}", ran.err);
        assert_contains(&ran.err, parts);
    };

    refused(&["--on", "8:h100"], 2, &["unknown device `h100`", "h100-80g"]);
    for (on, part) in [
        ("axb:h200", "such as 2x8"),
        ("0x8:h200", "has no devices"),
        ("100000x8:h200", "more than 65536 devices"),
        ("2x8", "`2x8:h200`"),
    ] {
        refused(&["--on", on], 2, &[part]);
    }
    refused(&["--on", "8:h200", "--response-tokens", "257"], 2, &["more than 256"]);
    refused(&["--on", "8:h200", "-o", "none/best.rlhf"], 1, &["`none/best.rlhf` cannot"]);
    refused(&["--plan", "large"], 2, &["`large` is a folder"]);
    refused(&["--on", "none.toml"], 2, &["none.toml"]);
    refused(&["--on", "1:a100-40g"], 1, &["P201", "does not fit", "weights 16.1 GB"]);
    refused(&["--on", "8:h200", "--layout", "d2"], 2, &["for 2 devices", "has 8"]);
    refused(&["--on", "3:h200", "--layout", "t3"], 1, &["P202"]);

    let full = ["--on", "1:a100-80g", "--layout", "d1", "-o", "full.rlhf"];
    refused(&full, 1, &["P201", "which has 85.9 GB"]);
    assert!(!scene.path("full.rlhf").exists());

    // A program that holds its plan is no earlier output.
    for flag in ["--output", "--html", "--svg"] {
        let parts = ["`large.rlhf` exists", "another file"];
        refused(&["--on", "8:h200", flag, "large.rlhf"], 2, &parts);
    }
    assert_eq!(scene.read("large.rlhf"), PROGRAM);
}

#[test]
fn plan_refuses_a_response_whose_kv_cache_does_not_fit() {
    let scene = scene();
    write_config(&scene, "small", 1);
    let teacher = "model teacher = causal(\"large\", dtype: bf16)\n";
    let program = PROGRAM
        .replace("\"large\"", "\"small\"")
        .replace("generate(policy", "generate(teacher")
        .replace("..256", "..500000");
    scene.write("large.rlhf", &format!("{teacher}{program}"));

    let on = ["--on", "1:h100-80g", "--layout", "d1"];
    let priced = scene.rlhf(&[&["plan", "large.rlhf"], &on[..]].concat());
    assert_eq!(priced.code, 1, "{}", priced.err);
    // Keys and values of 32 layers with 8 heads of 128 in bf16 for 500,000 tokens.
    let parts = ["P211", "the KV cache of `roll` holds 0.", "one takes 65.6 GB"];
    assert_contains(&priced.err, &parts);
    assert_contains(&priced.err, &["M119", "exceed `teacher`'s 2048 positions"]);
}

#[test]
fn plan_file_is_estimated_on_the_devices_that_it_names() {
    let scene = scene();
    let plan = "place large on cluster(nodes: 2, gpus: 8, device: \"h200\") {\n  train policy on gpus(0, 16) { dp: 16, zero: 1 }\n}\n";
    scene.write("mine.rlhf", plan);
    let priced = scene.rlhf(&["plan", "large.rlhf", "--plan", "mine.rlhf", "--json"]);
    assert_eq!(priced.code, 0, "{}", priced.err);
    let forecast: Value = serde_json::from_str(&priced.out).expect("JSON");
    assert_eq!(forecast["cluster"], "2x8:h200");

    scene.write("mine.rlhf", &plan.replace("h200", "a900"));
    let unknown = scene.rlhf(&["plan", "large.rlhf", "--plan", "mine.rlhf"]);
    assert_eq!(unknown.code, 1, "{}", unknown.err);
    assert_contains(&unknown.err, &["P206", "unknown device `a900`", "cluster.toml"]);

    // Inside the program that plan is no error: a run does not check it.
    scene.write("both.rlhf", &format!("{PROGRAM}\n{}", scene.read("mine.rlhf")));
    let checked = scene.rlhf(&["check", "both.rlhf", "--format", "concise"]);
    assert_eq!(checked.code, 0, "{}", checked.out);
    assert_contains(&checked.out, &["hint[P206]: unknown device `a900`"]);
}

#[test]
fn plan_file_warns_if_the_program_has_changed() {
    let scene = scene();
    let ran = scene.rlhf(&["plan", "large.rlhf", "--on", "8:h200", "-o", "best.rlhf"]);
    assert_eq!(ran.code, 0, "{}", ran.err);

    let price = || scene.rlhf(&["plan", "large.rlhf", "--plan", "best.rlhf"]);
    let same = price();
    assert!(!same.err.contains("P212"), "{}", same.err);

    scene.write("large.rlhf", &PROGRAM.replace("..256", "..512"));
    assert_contains(&price().err, &["P212", "differs in `roll`, `train policy`"]);
}

#[test]
fn like_flag_plans_with_the_lengths_of_an_earlier_run() {
    let scene = Scene::scripted();
    scene.rank(
        r#"
out=$(dirname "$2")
echo '{"event":"ready","iterations":1,"done":0}'
echo '{"kind":"step","iteration":1,"metrics":{},"seconds":{},"total_seconds":2.0,"sampled_tokens":768}' > "$out/metrics.jsonl"
echo '{"event":"done","iteration":1,"stopped":false,"peak_memory":0}'
"#,
    );
    scene.write("mine.rlhf", &PROGRAM.replace("\"large\"", "\"model\"").replace("..256", "..8"));
    scene.write("sums.jsonl", &"{\"question\": \"1 + 1 =\"}\n".repeat(64));
    let ran = scene.rlhf(&["run", "mine.rlhf"]);
    assert_eq!(ran.code, 0, "{}", ran.err);

    let plan = |more: &[&str]| {
        let words = ["plan", "mine.rlhf", "--on", "2:h200", "--layout", "d2z3", "--json"];
        let ran = scene.rlhf(&[&words[..], more].concat());
        assert_eq!(ran.code, 0, "{}", ran.err);
        serde_json::from_str::<Value>(&ran.out).expect("JSON")
    };

    // The run recorded no lengths, only that its 256 responses had 768 tokens.
    let like = ["--like", "runs/mine-1"];
    assert_eq!(plan(&like), plan(&["--response-tokens", "3"]));
    assert_ne!(plan(&like)["seconds"], plan(&[])["seconds"]);

    let recorded = r#"{"rollouts": [{"name": "roll", "prompts": [10], "responses": [1, 2, 3, 99]}]}"#;
    scene.write("runs/mine-1/lengths.json", recorded);
    let counts = &plan(&like)["counts"];
    // Four updates of eight groups on each rank; the last response is truncated at the limit.
    let (passes, tokens) = (&counts[1]["micro_batches"], &counts[1]["tokens"]);
    assert_eq!((passes.as_u64(), tokens.as_u64()), (Some(4), Some(4 * 8 * 24)));

    let none = scene.rlhf(&["plan", "mine.rlhf", "--like", "runs"]);
    assert_eq!(none.code, 1);
    assert_contains(&none.err, &["`runs` is not a run directory"]);
}

#[test]
fn offloaded_state_is_counted_against_the_hosts_memory() {
    let scene = scene();
    scene.write("small.toml", "kind = \"h100-80g\"\nhost_memory_gb = 64\n");
    let ran = scene.rlhf(&["plan", "large.rlhf", "--on", "small.toml"]);
    assert_eq!(ran.code, 0, "{}", ran.err);
    assert_contains(&ran.err, &["P213", "96.4 GB on a machine with 64 GB"]);
}

#[test]
fn plan_counts_the_time_of_a_slow_reward() {
    let scene = scene();
    let reward = "reward right(t: text) -> float = python(\"right.py:right\", workers: 1)\n";
    let program = PROGRAM.replace("len(roll, T)", "right(roll.text)");
    scene.write("large.rlhf", &format!("{reward}{program}"));
    scene.write("right.py", "import time\ndef right(t):\n    time.sleep(0.01)\n    return 1.0\n");

    let plan = scene.rlhf(&["plan", "large.rlhf", "--on", "8:h200", "--scripts", "--json"]);
    assert_eq!(plan.code, 0, "{}", plan.err);
    let forecast: Value = serde_json::from_str(&plan.out).expect("JSON");

    let spans = forecast["spans"].as_array().expect("spans");
    let reward = spans.iter().find(|s| s["kind"] == "reward").expect("a reward");
    let time = |key: &str| reward[key].as_f64().expect("a number");
    // 64 prompts with 4 responses each.
    assert!(time("end") - time("start") >= 2.56, "{reward}");
    // It runs on the ranks that sample, which the plan need not say.
    assert_eq!(reward["count"], spans[0]["count"]);
    assert!(!forecast["place"].to_string().contains(" r on"), "{}", forecast["place"]);
}

#[test]
fn plan_refuses_absurd_model_sizes() {
    let scene = scene();
    let text = scene.read("large/config.json");
    for (size, message) in [
        ("9007199254740992", "`hidden_size` should be less than 2147483648; it is 9007199254740992"),
        ("1073741824", "too large for any machine"),
    ] {
        scene.write("large/config.json", &text.replace("4096", size));
        let ran = scene.rlhf(&["plan", "large.rlhf", "--on", "8:h200"]);
        assert_eq!(ran.code, 1, "{}", ran.err);
        assert_contains(&ran.err, &[message]);
    }
}

#[test]
fn check_on_a_cluster_reports_models_that_do_not_fit() {
    let scene = scene();
    let check = |on: &str| scene.rlhf(&["check", "large.rlhf", "--on", on, "--format", "concise"]);
    let full = check("1:a100-40g");
    assert_eq!(full.code, 1, "{}", full.out);
    assert_contains(&full.out, &["error[P201]: `large` does not fit on 1x1:a100-40g"]);
    let fits = check("2:b200");
    assert_eq!(fits.code, 0, "{}", fits.out);
}

#[test]
fn report_draws_a_run_with_its_forecast() {
    let scene = Scene::scripted();
    scene.rank(
        r#"
out=$(dirname "$2")
echo '{"event":"ready","iterations":1,"done":0}'
echo '{"kind":"step","iteration":1,"metrics":{"reward":0.5},"seconds":{"roll":1.5},"total_seconds":2.0,"sampled_tokens":8}' > "$out/metrics.jsonl"
echo '{"event":"done","iteration":1,"stopped":false,"peak_memory":0}'
"#,
    );
    let ran = scene.rlhf(&["run", "sums.rlhf"]);
    assert_eq!(ran.code, 0, "{}", ran.err);

    let drawn = scene.rlhf(&["report", "runs/sums-1"]);
    assert_eq!((drawn.code, drawn.out.as_str()), (0, "runs/sums-1/report.html\n"));
    assert_contains(&scene.read("runs/sums-1/report.html"), &["reward", "roll", "train policy"]);

    let none = scene.rlhf(&["report", "runs"]);
    assert_eq!(none.code, 1);
    assert_contains(&none.err, &["`runs` is not a run directory"]);
}

#[test]
fn partial_rollouts_are_advised_where_devices_wait_for_long_responses() {
    let scene = scene();
    scene.write("sums.jsonl", &"{\"question\": \"1 + 1 =\"}\n".repeat(128));
    // Qwen2.5-7B.
    let config = r#"{"hidden_size": 3584, "num_attention_heads": 28, "num_key_value_heads": 4, "num_hidden_layers": 28,
        "intermediate_size": 18944, "vocab_size": 152064, "max_position_embeddings": 131072}"#;
    scene.write("large/config.json", config);
    let plan = |stale: &str, on: &str| {
        let call = format!("stale: {stale})[G: 16, T: ..32768]");
        let program = PROGRAM.replace("temperature: 1)[G: 4, T: ..256]", &call).replace("B: 64", "B: 128");
        scene.write("large.rlhf", &program.replace(", minibatch: 16", ""));
        let ran = scene.rlhf(&["plan", "large.rlhf", "--on", on, "--response-tokens", "11200", "--json"]);
        let forecast: Value = serde_json::from_str(&ran.out).unwrap();
        (forecast["seconds"].as_f64().unwrap(), ran.err)
    };

    let (whole, advice) = plan("0", "8x8:h100-80g");
    let (sliced, silence) = plan("0..3", "8x8:h100-80g");
    assert!((1.3..2.0).contains(&(whole / sliced)), "{whole} {sliced}");
    assert_contains(&advice, &["P221", "0..3"]);
    assert!(!silence.contains("P221"), "{silence}");
    assert_contains(&plan("0..3", "8:h100-80g").1, &["do not pay"]);
}

#[test]
fn manual_shows_a_plan_as_printed() {
    let read = |name: &str| std::fs::read_to_string(rlhf_test_support::root().join(name)).expect("it is text");
    let page = read("docs/results/gpus.md");
    let mut lines = page.lines().skip_while(|line| !line.starts_with("$ rlhf plan")).take_while(|line| *line != "```");

    let scene = Scene::scripted();
    scene.write("Qwen/Qwen3-8B/config.json", &read("bench/dry_card/shapes/Qwen3-8B.json"));
    // Timing the reward would make the forecast depend on the clock.
    let words = lines.next().expect("a command").split(' ').skip(2).chain(["--no-scripts"]);
    let printed = scene.rlhf(&Vec::from_iter(words)).out;
    for line in lines.filter(|line| line.trim() != "…") {
        assert!(printed.contains(line), "{line}\n{printed}");
    }
}

#[test]
fn multi_node_plan_shows_and_accepts_a_network_bandwidth() {
    let scene = scene();
    scene.write("slow.toml", "nodes = 2\ndevices = 8\nkind = \"a100-80g\"\nbetween_gb_s = 3.125\n");
    let plan = |on: &str, flag: &str| scene.rlhf(&["plan", "large.rlhf", "--layout", "d16z3", "--on", on, flag]);
    let json = |on: &str| serde_json::from_str::<Value>(&plan(on, "--json").out).expect("a forecast");

    let fast = json("2x8:a100-80g");
    let slow = json("2x8:a100-80g@200gbps");
    assert_eq!(fast["network_gbps"], 8.0 * 200.0);
    assert!(slow["seconds"].as_f64() > fast["seconds"].as_f64());
    assert_eq!(slow, json("slow.toml"));
    assert_eq!(json("16:a100-80g").get("network_gbps"), None);
    assert_contains(&plan("slow.toml", "--output=slow.rlhf").out, &["network 200 Gb/s per machine"]);
    assert_contains(&scene.read("slow.rlhf"), &["200 Gb/s"]);

    for network in ["@200", "@0gbps", "@infgbps", "@25gb/s"] {
        assert_contains(&plan(&format!("2x8:h200{network}"), "--seed=1").err, &[network, "`@200gbps`"]);
    }
}

#[test]
fn plan_uses_f32_on_a_t4_and_says_that_bf16_is_slow() {
    let scene = scene();
    scene.write("large.rlhf", &PROGRAM.replace("dtype: bf16, ", ""));
    let refusal = |on: &str| {
        let ran = scene.rlhf(&["plan", "large.rlhf", "--on", on]);
        Vec::from_iter(ran.err.split_whitespace()).join(" ")
    };
    assert_contains(&refusal("t4"), &["P201", "weights 32.1 GB", "no tensor cores"]);
    assert_contains(&refusal("l4"), &["P201", "weights 16.1 GB"]);
}

#[test]
fn p201_names_the_memory_of_adapters_and_proposes_smaller_ones_if_that_helps() {
    let scene = Scene::scripted();
    scene.write("model/config.json", r#"{"model_type": "qwen3_moe", "num_hidden_layers": 48}"#);
    let refusal = |targets: &str| {
        let options = format!("lora: {{ rank: 32, targets: [{targets:?}] }}, optim:");
        scene.write("lora.rlhf", &scene.read("sums.rlhf").replace("optim:", &options));
        let ran = scene.rlhf(&["plan", "lora.rlhf", "--on", "1x1:a100-40g"]);
        Vec::from_iter(ran.err.split_whitespace()).join(" ")
    };

    for (targets, is_proposed) in [("all-linear", true), ("q_proj", false)] {
        let message = refusal(targets);
        assert!(message.contains("P201") && message.contains("adapters take"), "{message}");
        assert_eq!(message.contains("a lower `rank:` or with only attention in `targets:`"), is_proposed, "{message}");
    }
}
