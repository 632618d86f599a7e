//! What an agent's requests do, with a scripted model.

use serde_json::json;

use super::{APP, HARNESS, MESSAGES, assert_says, curve};
use crate::templates::scripted::{ScriptedModel, ScriptedRun};
use crate::templates::thoughts::model;

const CALL: &str = r#"<tool_call>{"name": "book", "arguments": {"seats": "2", "hall": "C"}}</tool_call>"#;

/// Plays one episode. `source` is an `env`'s source without its closing parenthesis. Each turn gets an end token.
pub fn play(source: &str, turns: &[&str]) -> (ScriptedModel, ScriptedRun) {
    let model = model("tagged", "<|im_end|>");
    let run = play_with(&model, source, &Vec::from_iter(turns.iter().map(|turn| format!("{turn}<|im_end|>"))));
    (model, run)
}

/// [`play`] with another model, and with turns that have their end tokens.
pub fn play_with(model: &ScriptedModel, source: &str, turns: &[String]) -> ScriptedRun {
    let [params, arguments] =
        if source.starts_with("agent") { ["", "with: app()"] } else { ["price: int", "chat(\"Go.\"), with: app(7)"] };
    let threads = if source.starts_with("agent") { ", threads: sum(play.threads)" } else { "" };
    let program = format!(
        "data rows = range(1)
env app({params}) = {source}, turns: 9, timeout: 600)
step over rows[B: 1], iterations: 1 {{
  play = generate(policy, {arguments}, engine: vllm(server))[T: ..600]
  log reward: sum(play.reward), finished: sum(play.finished), tokens: sum(len(play, T))
  log turns: sum(play.turns){threads}
}}"
    );

    model.scene.write("app.py", APP);
    model.scene.write("harness.py", HARNESS);
    model.scene.write("messages.py", MESSAGES);
    let run = model.run(&program, turns);
    assert_says(&run.ran, 0, "");
    run
}

#[test]
fn request_fields_are_honoured_or_reported() {
    let (model, run) = play(r#"agent("app.py:fields""#, &["x</s>y", &CALL.repeat(2), "c", " it is"]);
    assert!(model.tokens.decode_all(&run.prompts[0]).ends_with("<think></think>"));
    assert!(model.tokens.decode_all(&run.prompts[3]).ends_with("assistant\nSo"));
    assert_says(&run.ran, 0, "sets `messages[].weight`, `unheard_of`, `mood` in");
    assert_says(&run.ran, 0, "Invalid 'n'");
    assert_eq!(run.ran.err.matches("` sets `").count(), 1, "{}", run.ran.err);
    assert_eq!(["reward", "app/win", "finished"].map(|name| curve(&model.scene, name)[0]), [0.5, 1.0, 0.0]);
}

#[test]
fn responses_api_continues_by_id_or_by_items() {
    for is_stored in [true, false] {
        let source = format!(r#"agent("app.py:responses", thoughts: separate, args: {{ is_stored: {is_stored} }}"#);
        let turn = format!("<think>Hm</think>{CALL}");
        let (model, run) = play(&source, &[&turn, "Done"]);
        let [first, second] = [0, 1].map(|at| model.tokens.decode_all(&run.prompts[at]));
        assert!(first.contains("system\nBook."), "{first}");
        assert_eq!(second, first + &turn + "<|im_end|>\n<|im_start|>tool\nok<|im_end|>\n<|im_start|>assistant\n");
        assert_eq!(curve(&model.scene, "reward"), [1.0]);
    }
}

#[test]
fn side_calls_are_trained_only_if_the_program_names_them() {
    let turns = ["v", "w", "x", "y", "z"];
    let (model, run) = play(r#"agent("app.py:side_calls""#, &turns);
    assert_says(&run.ran, 0, r#"also asks for the model "small""#);

    let sample = &model.scene.lines("out/samples.jsonl")[0];
    let actual =
        json!([sample["prompt"][0]["content"], sample["response"], sample["turn_rewards"], sample["finished"]]);
    assert_eq!(actual, json!(["a", "y", [0.0, 1.0], true]));
    assert_eq!(curve(&model.scene, "tokens"), [4.0]);

    for (roles, tokens) in [(r#""small""#, 5.0), (r#"["small", "policy"]"#, 9.0)] {
        let (model, run) = play(&format!(r#"agent("app.py:side_calls", roles: {roles}"#), &turns);
        assert!(!run.ran.err.contains("also asks"));
        assert_eq!(curve(&model.scene, "tokens"), [tokens]);
    }
}

#[test]
fn environment_reward_functions_are_summed_and_logged() {
    let source = r#"python("app.py:Hall", reward: ["income", "app.py:effort", "other_task"]"#;
    let (model, _) = play(source, &[&CALL.replace(r#", "hall": "C""#, ""), "Done"]);
    assert_eq!(["reward", "app/income", "app/effort"].map(|name| curve(&model.scene, name)[0]), [11.0, 14.0, -3.0]);
}
