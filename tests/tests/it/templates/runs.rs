//! Conversations through the real executables: with an environment, and with an agent.

use rlhf_test_support::variable;
use rlhf_text::{Conversation, Message, Turn, big_integers};
use serde_json::json;

use super::cases::{Case, Template, outline, templates, words};
use super::comparison::{compare_texts, rollout};
use super::own_templates;
use super::scripted::ScriptedModel;
use super::thoughts::model_with;

/// A program that plays the column `messages` with the environment `class`, and then `thread` with the agent.
pub fn program(class: &str) -> String {
    format!(
        r#"
data rows = jsonl("rows.jsonl") {{ prompt: chat, messages: json, thread: json, schemas: json }}
env game(messages: json) = python("player.py:{class}", turns: 4, timeout: 600, thoughts: separate)
env app(messages: json, tools: json) = agent("player.py:agent", turns: 4, timeout: 600, thoughts: separate)
step over rows[B: 1], epochs: 1, shuffle: false {{
  first = generate(policy, prompt, with: game(messages), engine: vllm(server))[T: ..4000]
  second = generate(policy, with: app(thread, schemas), engine: vllm(server))[U: ..4000]
  log turns: sum(first.turns + second.turns), threads: sum(second.threads)
}}
"#
    )
}

/// Plays a conversation with an environment, and several with the agent, and holds every prompt against transformers'.
/// Returns whether it had tools; `None` if the template is refused.
fn play(template: &Template, shapes: &[&str]) -> Option<bool> {
    let case = |shape: &str| template.cases.iter().find(|case| case.shape == shape).unwrap();
    let passes = |case: &&Case| rollout(&template.tokens, case).is_ok() && case.whole.is_some();
    // SmolLM3's template renders no call. Some of DeepSeek's render none that has a content, not even an empty one.
    let has_call = |case: &&Case| words(case.whole.as_ref().unwrap()).iter().any(|word| word.starts_with("argument"));
    let with_tools = Some(case("ukkt")).filter(passes).filter(has_call);
    let played = with_tools.or(Some(case("utututu")).filter(passes))?;
    let threads = shapes.iter().map(|shape| case(shape)).filter(passes).chain(with_tools);

    let model = ScriptedModel::new(&template.folder);
    let row = |thread: &Case| {
        let row = json!({ "prompt": played.messages[..1], "messages": played.messages, "thread": thread.messages, "schemas": thread.variables.get("tools") });
        format!("{}\n", big_integers::unwrap(&row.to_string()))
    };
    model.scene.write("rows.jsonl", &String::from_iter(threads.clone().map(row)));

    let turns =
        Vec::from_iter(threads.flat_map(|thread| [played, thread]).flat_map(|case| case.turns.iter().flatten()));
    let run = model.run(
        &program(if played.has_tools() { "Shelves" } else { "User" }),
        &Vec::from_iter(turns.iter().map(|turn| &turn.text)),
    );

    assert_eq!((run.ran.code, run.prompts.len()), (0, turns.len()), "{}: {}", template.name, run.ran.err);
    for (prompt, turn) in run.prompts.iter().zip(turns) {
        compare_texts(&template.name, &outline(&model.tokens.decode_all(prompt)), &outline(&turn.prompt)).unwrap();
    }
    assert!(
        model.scene.metrics("out", "step").iter().all(|line| line["metrics"]["threads"] == 1.0),
        "{}",
        template.name
    );
    for received in model.scene.lines("got.jsonl") {
        assert!(
            !received.get("content").unwrap_or(&received).to_string().contains("thought"),
            "{}: {received}",
            template.name
        );
    }
    Some(played.has_tools())
}

fn play_published(half: usize) {
    let (_files, templates) = templates(variable("RLHF_TEMPLATES").as_ref());
    let played =
        Vec::from_iter(templates.iter().skip(half).step_by(2).filter_map(|template| play(template, &["utututu"])));
    assert!(played.len() >= 95 && played.iter().filter(|has_tools| **has_tools).count() >= 45, "{played:?}");
}

#[test]
fn environments_and_agents_get_the_prompts_of_transformers() {
    let (_files, templates) = templates(&own_templates());
    let kinds = ["own-channels", "own-deepseek", "own-gemma", "own-keyed", "own-kimi"];
    templates
        .iter()
        .filter(|template| kinds.contains(&&*template.name))
        .for_each(|template| assert_eq!(play(template, &["sutuaut"]), Some(true)));
}

#[test]
fn slow_episodes_follow_the_published_templates_part_1() {
    play_published(0);
}

#[test]
fn slow_episodes_follow_the_published_templates_part_2() {
    play_published(1);
}

#[test]
fn reply_is_refused_only_if_the_template_moves_the_system_message_to_it() {
    let file = std::path::Path::new(&variable("RLHF_TRL_TEMPLATES")).join("mistral_nemo.jinja");
    let moving = std::fs::read_to_string(file).unwrap();
    let repeating = "{% for m in messages if m.role != 'system' %}{{ m.role }}: \
                     {{ messages[0].content if m.role == 'user' }}{{ m.content + eos_token }}{% endfor %}\
                     {{ 'assistant: ' if add_generation_prompt }}";
    let turns =
        [("system", "Be brief."), ("user", "Who?"), ("assistant", "Me.")].map(|(role, text)| Message::new(role, text));

    for (template, history, refusal) in
        [(&*moving, &turns[..], Some("D324")), (&*moving, &turns[1..], None), (repeating, &turns[..], None)]
    {
        let tokens = model_with(template, "</s>").tokens;
        let reply = tokens.reply(&Conversation::new(history), &[], &[Message::new("user", "Why?")], Turn::Open);
        assert_eq!(reply.err().as_ref().map(|error| error.code.as_str()), refusal, "{history:?}");
    }
}
