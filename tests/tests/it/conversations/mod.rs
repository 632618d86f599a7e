//! Conversations through the real executables, with a random model that writes a few letters and calls of tools.

mod failures;
mod kinds;
mod numbers;

use rlhf_test_support::{Checkpoint, Ran, Scene};
use serde_json::{Value, json};

/// A valid and a malformed tool call. Each is a single token of the model.
const CALL: &str = r#"<tool_call>{"name": "add", "arguments": {"a": 2, "b": 3}}</tool_call>"#;
const BROKEN: &str = r#"<tool_call>{"name": </tool_call>"#;

const PROGRAM: &str = r#"
data sums = jsonl("sums.jsonl") { question: text, answer: text }
// allow(M122): failures are tested
env game(answer: text) = SOURCE
model policy = causal("./model", dtype: f32, optim: adamw(1e-5))
step over sums[B: 2], iterations: 2 {
  play = generate(policy, chat(question), with: game(answer))[G: 4, T: ..24]
  r    = play.reward + len(play, T)
  // allow(M101): two small steps
  train policy {
    lp = logp(policy, play)
    minimize -mean(exp(lp - play.logp) * (r - mean(r, G)))
    log logp: sum(lp)
  }
  log reward: mean(play.reward), turns: mean(play.turns), later: sum(play.turn * play.turn_reward)
}
"#;

fn scene() -> Scene {
    let scene = Scene::new();
    let mut tokenizer: Value = serde_json::from_str(&scene.read("model/tokenizer.json")).unwrap();
    let letters = ["a", "b", "c"].map(|letter| tokenizer["model"]["vocab"][letter].as_u64().unwrap() as usize);

    let mut model = Checkpoint::new(7);
    // One feature is large in every embedding, and only the likely tokens read it.
    let (shape, embedding) = model.tensors.get_mut("model.embed_tokens.weight").unwrap();
    let width = shape[1];
    embedding.iter_mut().step_by(width).for_each(|x| *x = 8.0);
    let (_, head) = model.tensors.get_mut("lm_head.weight").unwrap();
    letters.iter().chain(&[257, 258, 259]).for_each(|token| head[token * width] = 8.0);
    // Whole calls are likely enough to come twice in an episode.
    head[258 * width] += 0.3;
    model.config["max_position_embeddings"] = 2048.into();
    model.write(&scene.path("model"));

    for (id, text) in [(258, CALL), (259, BROKEN)] {
        let mut token = tokenizer["added_tokens"][0].clone();
        (token["id"], token["content"], token["special"]) = (json!(id), json!(text), json!(false));
        tokenizer["added_tokens"].as_array_mut().unwrap().push(token);
    }

    scene.write("model/tokenizer.json", &tokenizer.to_string());
    scene.write(
        "model/chat_template.jinja",
        include_str!("../../../../interpreter/text/tests/fixtures/templates/own-tagged.jinja"),
    );
    scene.write("games.py", include_str!("games.py"));
    scene
}

/// The program with a class of `games.py`.
fn program(name: &str, options: &str) -> String {
    PROGRAM.replace("SOURCE", &format!("python(\"games.py:{name}\", turns: 3, {options})"))
}

/// Adapts a program to plain tools, which take no arguments and give no reward.
fn unscored(program: &str) -> String {
    program
        .replace("(answer: text)", "()")
        .replace("(answer)", "()")
        .replace("play.reward", "play.turns")
        .replace("play.turn_reward", "1")
}

fn run(scene: &Scene, out: &str, program: &str) -> Ran {
    scene.write("talk.rlhf", program);
    let mut ran = scene.rlhf(&["run", "talk.rlhf", "--threads", "1", "--out", out]);
    // Long messages are wrapped.
    ran.err = ran.err.replace('│', " ").split_whitespace().collect::<Vec<_>>().join(" ");
    ran
}

/// The samples of a run that succeeds.
fn samples(scene: &Scene, out: &str, program: &str) -> Vec<Value> {
    let ran = run(scene, out, program);
    assert_eq!(ran.code, 0, "{}", ran.err);
    assert!(!ran.err.contains("R404"), "{}", ran.err);
    scene.lines(&format!("{out}/samples.jsonl"))
}

fn metrics(scene: &Scene, out: &str) -> Vec<Value> {
    scene.metrics(out, "step").iter().map(|line| line["metrics"].clone()).collect()
}

/// The contents of one role's messages in the samples.
fn messages_of<'s>(samples: &'s [Value], role: &str) -> Vec<&'s str> {
    let messages = samples.iter().flat_map(|sample| sample["messages"].as_array().unwrap());
    messages.filter(|message| message["role"] == role).map(|message| message["content"].as_str().unwrap()).collect()
}
