//! Anthropic's Messages API, with a scripted model.

use super::requests::play;
use super::{assert_says, curve};

const CALL: &str = r#"<tool_call>{"name": "book", "arguments": {"seats": 2}}</tool_call>"#;

#[test]
fn messages_api_has_the_tokens_of_chat_completions() {
    let turn = format!("<think>Hm</think>{CALL}{CALL}");
    let [chat, whole, streamed] = ["chat", "whole", "streamed"].map(|api| {
        let (model, run) = play(&format!(r#"agent("messages.py:booking", args: {{ api: "{api}" }}"#), &[&turn, "Done"]);
        assert_eq!(["reward", "threads"].map(|name| curve(&model.scene, name)[0]), [1.0, 1.0]);
        assert!(!run.ran.err.contains("R410"), "{}", run.ran.err);
        assert_eq!(run.ran.err.contains("R411"), api == "chat", "{}", run.ran.err);
        run.prompts
    });
    assert_eq!([&whole, &streamed], [&chat; 2]);
}

#[test]
fn messages_api_continues_a_thread_of_another_api() {
    let (model, _) = play(r#"agent("messages.py:mixed""#, &["x", "y"]);
    assert_eq!(["turns", "threads"].map(|name| curve(&model.scene, name)[0]), [2.0, 1.0]);
}

#[test]
fn messages_api_follows_or_reports_each_field() {
    let turns = ["x</s>y", &CALL.repeat(2), " it is", "<think>Hm</think>d"];
    let (model, run) = play(r#"agent("messages.py:fields""#, &turns);
    assert!(model.tokens.decode_all(&run.prompts[0]).ends_with("<think></think>"));
    assert!(model.tokens.decode_all(&run.prompts[2]).ends_with("assistant\nSo"));
    assert_says(
        &run.ran,
        0,
        "sets `messages[].content[].is_error`, `thinking.budget_tokens`, `tool_choice`, `top_k` in",
    );
    assert_eq!(run.ran.err.matches("` sets `").count(), 1, "{}", run.ran.err);
}

#[test]
fn messages_api_errors_name_the_field_and_take_no_turn() {
    let (model, _) = play(r#"agent("messages.py:errors""#, &["x"]);
    assert_eq!(["reward", "turns", "finished"].map(|name| curve(&model.scene, name)[0]), [1.0; 3]);
}

#[test]
fn count_tokens_gives_the_length_of_the_prompt_and_takes_no_turn() {
    // The template would drop the first thought, but the thread keeps it.
    let (model, run) = play(r#"agent("messages.py:counting""#, &["<think>Hm</think>x", "y"]);
    let counted = ["app/first", "app/second"].map(|name| curve(&model.scene, name)[0] as usize);
    assert_eq!(counted, [0, 1].map(|turn| run.prompts[turn].len()));
    assert_eq!(["turns", "finished"].map(|name| curve(&model.scene, name)[0]), [2.0, 1.0]);
    assert_says(&run.ran, 0, "counted tokens 256 times");
}
