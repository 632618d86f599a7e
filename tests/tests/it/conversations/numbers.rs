//! What the tokens and numbers of a conversation may depend on.

use std::process::Command;

use super::*;

const LIMIT: &str = "timeout: 60, otherwise: 0";

fn assert_close(ours: &[Value], theirs: &[Value]) {
    assert_eq!(ours.len(), theirs.len());
    for (a, b) in ours.iter().zip(theirs) {
        for (name, x) in a.as_object().unwrap() {
            let x = x.as_f64().unwrap();
            let y = b[name].as_f64().unwrap();
            assert!((x - y).abs() < 1e-3 * (1.0 + y.abs()), "{name}: {x} and {y}");
        }
    }
}

fn placed(program: &str, lines: &str) -> String {
    format!("{program}\nplace talk on cluster(nodes: 1, gpus: 2) {{\n{lines}\n}}\n")
}

#[test]
fn silent_environment_matches_a_plain_rollout_exactly() {
    let scene = scene();
    let silent = program("Silent", LIMIT).replace("play.reward + ", "");
    let silent = format!("{}log finished: mean(play.finished)\n}}", silent.split("log reward").next().unwrap());

    let texts = |samples: Vec<Value>| Vec::from_iter(samples.iter().map(|s| s["response"].clone()));
    let plain = samples(&scene, "plain", &silent.replace(", with: game(answer)", ""));
    assert_eq!(texts(samples(&scene, "silent", &silent)), texts(plain));

    let mut expected = metrics(&scene, "plain");
    for line in &mut expected {
        line["game/failed"] = json!(0.0);
    }
    assert_eq!(metrics(&scene, "silent"), expected);
    assert!(scene.bytes("silent/policy/model.safetensors") == scene.bytes("plain/policy/model.safetensors"));
}

#[test]
fn slow_episodes_are_independent_of_delays_workers_and_plans() {
    let scene = scene();
    let dice = program("Dice", LIMIT);
    let expected = samples(&scene, "one", &dice);
    assert!(expected.iter().any(|sample| sample["end"] == "turns"));

    for (out, program) in [("slow", program("Slow", LIMIT)), ("few", program("Dice", "workers: 3"))] {
        assert_eq!(samples(&scene, out, &program), expected);
        assert_eq!(metrics(&scene, out), metrics(&scene, "one"));
    }

    for (i, play) in
        ["gpus(1, 2) { decode: 4 }", "gpus(0, 2) { dp: 2 }", "gpus(0, 2) { tp: 2 }", "gpus(0, 2) { pp: 2 }"]
            .iter()
            .enumerate()
    {
        let plan = format!("play on {play}\ntrain policy on gpus(0, 2) {{ dp: 2 }}");
        assert_eq!(samples(&scene, &i.to_string(), &placed(&dice, &plan)), expected, "{play}");
        assert_close(&metrics(&scene, &i.to_string()), &metrics(&scene, "one"));
    }
}

#[test]
#[cfg(target_os = "linux")]
fn slow_gpu_episodes_match_the_cpu() {
    let scene = scene();
    let expected = samples(&scene, "cpu", &program("Dice", LIMIT).replace("G: 4", "G: 2"));
    let mut command = scene.command(&["run", "talk.rlhf", "--device", "cuda", "--threads", "1", "--out", "gpu"]);
    let output =
        command.env("RLHF_CUDA", rlhf_test_support::gpu::libraries()).env("RLHF_GPU_COUNT", "1").output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert_eq!(scene.lines("gpu/samples.jsonl"), expected);
    assert_close(&metrics(&scene, "gpu"), &metrics(&scene, "cpu"));
}

#[test]
fn episode_log_probabilities_match_transformers() {
    let scene = scene();
    // Only broken calls, whose messages keep their text.
    scene.write("model/tokenizer.json", &scene.read("model/tokenizer.json").replace("3}}", "3"));
    for (out, program, tool) in
        [("dice", program("Dice", LIMIT), &[][..]), ("add", unscored(&program("add", LIMIT)), &["games.py", "add"])]
    {
        samples(&scene, out, &program);

        let mut python = Command::new(std::env::var("RLHF_PYTHON").expect("./test sets it"));
        python.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/reference/episode_logp.py"));
        python.args(["model", &format!("{out}/samples.jsonl"), "24"]).args(tool);
        let output = python.current_dir(scene.path(".")).output().unwrap();

        let theirs: f64 = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
        let ours = metrics(&scene, out)[0]["logp"].as_f64().unwrap();
        println!("{out}: {ours} and {theirs}");
        assert!((ours - theirs).abs() < 2e-4);
    }
}

#[test]
fn rollout_members_match_the_logged_samples() {
    let scene = scene();
    let chosen = "best = pick(play, G, argmax(play.reward, G))\n  again = logp(policy, best)\n  \
                  log best: sum(best.turn_reward), gap: max(abs(again - best.logp))\n  train policy";
    let episodes = samples(
        &scene,
        "run",
        &program("Dice", LIMIT).replace("// allow(M101): two small steps\n  train policy", chosen),
    );

    let turn_rewards = |sample: &Value| {
        Vec::from_iter(
            messages_of(std::slice::from_ref(sample), "assistant").iter().map(|text| text.matches('a').count()),
        )
    };
    let turn_rewards: Vec<Vec<usize>> = episodes[..8].iter().map(turn_rewards).collect();
    let totals: Vec<usize> = turn_rewards.iter().map(|turns| turns.iter().sum()).collect();
    let later: usize = turn_rewards.iter().flat_map(|turns| turns.iter().enumerate().map(|(turn, r)| turn * r)).sum();

    let logged = &metrics(&scene, "run")[0];
    assert_eq!(logged["reward"], totals.iter().sum::<usize>() as f64 / 8.0);
    assert_eq!(logged["turns"], turn_rewards.concat().len() as f64 / 8.0);
    assert_eq!(logged["later"], later as f64);
    assert_eq!(logged["best"], totals.chunks(4).filter_map(|group| group.iter().max()).sum::<usize>() as f64);
    assert!(logged["gap"].as_f64() < Some(1e-4));

    // A group plays one game.
    assert!(episodes.chunks(4).all(|group| { group.iter().all(|sample| sample["prompt"] == group[0]["prompt"]) }));

    assert_eq!(scene.rlhf(&["report", "run"]).code, 0);
    let page = scene.read("run/report.html");
    assert!(page.contains("class=\"turn told\"") && !page.contains("<tool_call>"));
}

#[test]
fn continued_rollout_keeps_its_tokens_under_any_plan() {
    let program = r#"
data sums = jsonl("sums.jsonl") { question: text, answer: text }
model policy = causal("./model", dtype: f32)
step over sums[B: 2], iterations: 1 {
  whole = generate(policy, question, temperature: 0, min_tokens: 9)[S: ..9]
  half  = generate(policy, question, temperature: 0, min_tokens: 4)[T: ..4]
  rest  = generate(policy, half, temperature: 0, min_tokens: 5)[U: ..5]
  // allow(D308): nothing is trained
  first = answer(chat(question, enable_thinking: false), "ab")[V: ..8]
  again = generate(policy, chat(first, answer), temperature: 0)[W: ..4]
  turn  = "<|im_end|>\n<|im_start|>assistant\n<think></think>"
  typed = generate(policy, "<|im_start|>user\n" + question + turn + "ab<|im_end|>\n<|im_start|>user\n" + answer + turn, temperature: 0)[X: ..4]
  sure  = logp(policy, rest)
  log continued: sum(half.logp) + sum(sure) - sum(whole.logp), replied: sum(again.logp) - sum(typed.logp)
}
"#;
    let plan = ["whole", "half", "rest", "again", "typed"].map(|call| format!("{call} on gpus(0, 1)\n")).concat()
        + "sure on gpus(1, 2)";

    let scene = scene();
    // This model samples arbitrary bytes, which would not survive decoding and encoding again.
    Checkpoint::new(7).write(&scene.path("model"));

    for (out, program) in [("one", program.into()), ("two", placed(program, &plan))] {
        samples(&scene, out, &program);
        let logged = &metrics(&scene, out)[0];
        assert!(logged["continued"].as_f64().unwrap().abs() < 1e-4, "{logged}");
        assert_eq!(logged["replied"], 0.0);
    }
}
