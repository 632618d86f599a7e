//! What programs, rewards, environments and agents get of a turn with a thought.

use rlhf_test_support::Scene;
use rlhf_text::{Conversation, Message, Tokenizer, Turn};
use serde_json::{Value, json};

use super::own_templates;
use super::scripted::{ScriptedModel, ScriptedRun};

const ANALYSIS: &str = "<|channel|>analysis<|message|>";
const FINAL: &str = "<|end|><|start|>assistant<|channel|>final<|message|>";

/// A model with one of the project's templates, whose marks are special tokens. It stops at `end`.
pub fn model(template: &str, end: &str) -> ScriptedModel {
    model_with(&std::fs::read_to_string(own_templates().join(format!("own-{template}.jinja"))).unwrap(), end)
}

/// [`model`] with the text of any template.
pub fn model_with(template: &str, end: &str) -> ScriptedModel {
    let marks =
        Vec::from_iter(rlhf_text::pattern(r"<\|\w+\|>|<｜[^｜]+｜>").find_iter(template).map(|mark| mark.as_str()));
    let config = json!({ "eos_token": end, "additional_special_tokens": marks, "chat_template": template });
    let scene = Scene::new();
    scene.write("text/tokenizer.json", &scene.read("model/tokenizer.json"));
    scene.write("text/tokenizer_config.json", &config.to_string());
    ScriptedModel::new(&scene.path("text"))
}

/// Plays `messages` with an environment or the agent. Returns the run, and what the player got.
fn episode(model: &ScriptedModel, source: &str, messages: &Value, turns: &[&str]) -> (ScriptedRun, Vec<Value>) {
    let prompt = if source.starts_with("agent") { "" } else { "chat(\"Go.\")," };
    let program = format!(
        r#"
data rows = jsonl("rows.jsonl") {{ messages: json }}
env game(messages: json) = {source}, turns: 3, timeout: 600)
reward listed(completions: chat) -> float = python("player.py:listed_rows", timeout: 600)
step over rows[B: 1], iterations: 1 {{
  play = generate(policy, {prompt} with: game(messages), engine: vllm(server))[T: ..400]
  log listed: sum(listed(play.chat))
}}"#
    );
    model.scene.write("rows.jsonl", &json!({ "messages": messages }).to_string());
    model.scene.write("got.jsonl", "");
    let run = model.run(&program, turns);
    (run, model.scene.lines("got.jsonl"))
}

const AGENT: &str = r#"agent("player.py:agent", args: { tools: [] }"#;

fn message(role: &str, content: &str) -> Value {
    json!({ "role": role, "content": content })
}

#[test]
fn split_separates_thought_from_answer() {
    let tagged = model("tagged", "<|im_end|>").tokens;
    let channels = model("channels", "<|return|>").tokens;
    for (tokens, prompt, turn, thought, answer) in [
        (&tagged, "", " 5 <|im_end|>", "", " 5 "),
        (&tagged, "", "<think>\n4\n</think>\n\n5", "4", "5"),
        (&tagged, "", "<seed:think>4</seed:think>5", "4", "5"),
        (&tagged, "", "[THINK]4[/THINK]5[THINK]6", "456", ""),
        (&tagged, "", "<think>3[/THINK]4", "34", ""),
        (&tagged, "", "<think>4</think>5 [THINK]", "4", "5 [THINK]"),
        (&tagged, "Assistant: <think> Well.", "3[/THINK]4", "34", ""),
        (&tagged, "", "3</think>4</think>5", "34", "5"),
        (&tagged, "", "No <think> tag.<|im_end|>", "", "No <think> tag."),
        (&tagged, "", "Well, <think> 4", "Well,  4", ""),
        (&tagged, "Why?<think>\nLet me", "4", "4", ""),
        (&tagged, "Use <think> tags. Why?", "5", "", "5"),
        (&tagged, "Assistant: <think>", "4<|im_end|>", "4", ""),
        (&tagged, "<|im_start|>assistant\n<think>\nFirst, ", "4", "4", ""),
        (&tagged, "<|im_start|>assistant\n<think></think>", "5", "", "5"),
        (&tagged, "<|im_start|>user\n<think><|im_end|><|im_start|>assistant\n", "5", "", "5"),
        (&channels, "<|start|>assistant", &format!("{ANALYSIS}4{FINAL}5</think><|return|>"), "4", "5</think>"),
        (&channels, "<|start|>assistant", &format!("{ANALYSIS}assistantfinal4<|return|>"), "assistantfinal4", ""),
        (&channels, "<|start|>assistant", "<|channel|>commentary<|message|>4<|channel|>final<|message|>5", "4", "5"),
        (&channels, &format!("<|start|>assistant{ANALYSIS}3"), "4", "4", ""),
        (&channels, FINAL, "5<|end|><|start|>user<|message|>4", "4", "5"),
        (&channels, "2 + 3 =", " 5", "", " 5"),
    ] {
        let ids = |text| tokens.encode(text, false).unwrap();
        let split = tokens.split(&ids(prompt), &ids(turn), None);
        assert_eq!([split.thought, split.answer], [thought, answer], "{prompt}{turn}");
    }

    // A mark that is spelled with ordinary tokens is text.
    let spelled = FINAL.chars().flat_map(|letter| channels.encode(&letter.to_string(), false).unwrap());
    let turn = [channels.encode(ANALYSIS, false).unwrap(), spelled.collect()].concat();
    assert_eq!(channels.split(&[], &turn, None).thought, FINAL);
}

#[test]
fn decode_removes_only_the_tokens_that_frame_a_message() {
    let scene = Scene::new();
    scene.write("text/tokenizer.json", &scene.read("model/tokenizer.json"));
    let own = |name: &str| std::fs::read_to_string(own_templates().join(format!("own-{name}.jinja"))).unwrap();
    let instructed = "{% for m in messages %}[INST] {{ m.content }} Answer in <answer> tags.\n[/INST]{% endfor %}";

    for (template, removed, kept) in [
        (own("gemma"), "<|turn> <turn|> <pad>", "<|channel> <channel|> <|tool_call> <tool_call|>"),
        (own("deepseek"), "<｜User｜> <｜Assistant｜> <｜end▁of▁sentence｜>", "<｜tool▁calls▁begin｜> <｜tool▁sep｜>"),
        (own("channels"), "<|start|> <|channel|> <|message|> <|end|> <|call|>", "<answer>"),
        (own("listed"), "<|im_start|> <|im_end|>", "[TOOL_CALLS] [THINK] <think> <|python_tag|>"),
        (instructed.into(), "[INST] [/INST]", "<answer>"),
    ] {
        let special = Vec::from_iter(removed.split(' ').chain(kept.split(' ')));
        let config = json!({ "pad_token": "<pad>", "additional_special_tokens": special, "chat_template": template });
        scene.write("text/tokenizer_config.json", &config.to_string());
        let tokens = Tokenizer::load(&scene.path("text")).unwrap();
        assert_eq!(tokens.decode(&tokens.encode(&special.concat(), false).unwrap()), kept.replace(' ', ""));
    }
}

#[test]
fn std_maths_and_the_report_tell_a_thought_from_the_answer() {
    let program = r#"
data rows = jsonl("sums.jsonl") { question: text }
reward equal(response: text, answer: text) -> bool = python("std.maths:equal", timeout: 600)
step over rows[B: 1], iterations: 3 {
  roll = generate(policy, chat(question), engine: vllm(server))[T: ..100]
  said = if iteration > 0 then trim(roll.text) else ""
  log right: sum(equal(said, "42")), of_text: sum(equal(said + " ", "42")), thought: sum(chars(roll.thought))
}"#;
    for (template, open, close, end) in
        [("channels", ANALYSIS, FINAL, "<|return|>"), ("keyed", "", "</think>", "<|user|>")]
    {
        let model = model(template, end);
        let turns = [
            format!(r"{open}\boxed{{7}}{close}42{end}"),
            format!(r"{open}\boxed{{42}}{close}43{end}"),
            format!(r"{open}\boxed{{42}}{}", " ".repeat(100)),
        ];
        let ran = model.run(program, &turns).ran;
        assert_eq!((ran.code, ran.err.contains("D325")), (0, template == "channels"), "{}", ran.err);

        let metric = |name: &str| {
            Vec::from_iter(model.scene.metrics("out", "step").iter().map(|line| line["metrics"][name].clone()))
        };
        assert_eq!(metric("right"), [1.0, 0.0, 0.0]);
        assert_eq!(metric("of_text"), [1.0, 0.0, 0.0]);
        assert_eq!(metric("thought"), [9.0, 10.0, 10.0]);
        assert_eq!(model.scene.lines("out/samples.jsonl")[1]["answer"], "43");

        assert_eq!(model.scene.rlhf(&["report", "out"]).code, 0);
        assert!(
            model
                .scene
                .read("out/report.html")
                .contains(r#"thought</span><p dir="auto">\boxed{7}</p></div><p dir="auto">42<"#)
        );
    }
}

#[test]
fn thought_stays_inline_only_if_its_tags_are_visible() {
    let messages = json!([message("user", "Go."), message("assistant", "")]);
    let tagged = model("tagged", "<|im_end|>");
    let inline = "<think>4</think>5";
    for (option, content, thought) in
        [("", inline, None), (", thoughts: inline", inline, None), (", thoughts: separate", "5", Some("4"))]
    {
        let (run, received) =
            episode(&tagged, &format!("{AGENT}{option}"), &messages, &[&format!("{inline}<|im_end|>")]);
        assert_eq!((run.ran.code, run.ran.err.contains("R411")), (0, option.is_empty()), "{}", run.ran.err);
        assert_eq!(
            ["content", "reasoning_content", "reasoning"].map(|key| received[0][key].as_str()),
            [Some(content), thought, thought]
        );
    }

    let channels = model("channels", "<|return|>");
    let turn = format!("{ANALYSIS}4{FINAL}5<|return|>");
    assert_eq!(episode(&channels, AGENT, &messages, &[&turn]).1[0]["content"], "5");
    assert_eq!(episode(&channels, r#"python("player.py:User""#, &messages, &[&turn]).1, ["5"]);
}

#[test]
fn agent_message_is_read_although_the_template_moves_or_drops_it() {
    let model = model("deepseek", "<｜end▁of▁sentence｜>");
    let turns = ["So.<｜end▁of▁sentence｜>"; 2];
    let late = json!([
        message("user", "Go."),
        message("assistant", ""),
        message("system", "Be brief."),
        message("assistant", "")
    ]);
    let (run, _) = episode(&model, AGENT, &late, &turns);
    assert_eq!(model.tokens.decode(&run.prompts[1]), "Be brief.1. Go.So.", "the template moves it into a new thread");

    let template = "{% for m in messages if m.role != 'system' %}{{ m.reasoning_content if not m.content }}{{ m.content + eos_token }}{% endfor %}:";
    model.scene.write("model/chat_template.jinja", template);
    let (run, _) = episode(&model, AGENT, &late, &turns);
    assert_eq!(model.tokens.decode(&run.prompts[1]), "Go.:So.Be brief.:");

    let given = json!({ "role": "assistant", "content": "", "reasoning": "Hm.", "given": true });
    let (run, _) = episode(&model, AGENT, &json!([message("user", "Go."), given, message("assistant", "")]), &turns);
    assert_eq!(model.tokens.decode(&run.prompts[0]), "Go.Hm.:");
}

#[test]
fn tool_result_list_is_a_list_for_rewards_and_text_for_the_model() {
    let model = model("tagged", "<|im_end|>");
    let results = [json!([["atlas", 3], "primer"]), json!([{ "type": "text", "text": "None left." }])];
    let messages = json!(results.map(|content| json!({ "role": "tool", "content": content })));
    let call = r#"<tool_call>{"name": "find", "arguments": {"shelf": "a", "number": 1}}</tool_call><|im_end|>"#;
    let (run, _) = episode(&model, r#"python("player.py:Shelves""#, &messages, &[call, call, "Done.<|im_end|>"]);
    let read = model.tokens.decode(&run.prompts[2]);
    assert!(read.contains("tool\n[['atlas', 3], 'primer']\n") && read.contains("tool\nNone left.\n"), "{read}");
    assert_eq!(model.scene.metrics("out", "step")[0]["metrics"]["listed"], 3.0);
}

#[test]
fn reply_after_a_long_history_renders_as_a_later_turn() {
    let model = model("tagged", "<|im_end|>");
    let template = "{% for m in messages %}{{ m.content + ('!' if loop.index > 3 else '') + eos_token }}{% endfor %}";
    model.scene.write("model/chat_template.jinja", template);
    let tokens = Tokenizer::load(&model.scene.path("model")).unwrap();
    let history =
        Conversation::new(Vec::from_iter((0..4000).map(|at| Message::new(["user", "assistant"][at % 2], "word"))));
    let reply = tokens.reply(&history, &[], &[Message::new("user", "More")], Turn::Open).unwrap();
    assert_eq!(tokens.decode(&reply), "!More!");
}

#[test]
fn answer_excludes_the_stop_string_and_sampling_after_eos_warns() {
    let program = r#"
data rows = jsonl("sums.jsonl") { question: text }
step over rows[B: 1], iterations: 1 {
  roll = generate(policy, question + "<|im_end|>", stop: ["\nQ:"], include_stop: false, engine: vllm(server))[T: ..100]
  log length: sum(chars(roll.answer))
}"#;
    let model = model("tagged", "<|im_end|>");
    assert!(model.run(program, &["<think>4</think>5\nQ:"]).ran.err.contains("M150"));
    assert_eq!(model.scene.metrics("out", "step")[0]["metrics"]["length"], 1.0);
}

#[test]
fn reward_gets_the_requested_text_and_unexpected_thoughts_warn() {
    let program = r#"
use "task.rlhf" { rows, prompt, score }
step over rows[B: 1], iterations: 1 {
  roll = generate(policy, prompt, engine: vllm(server))[G: 2, T: ..40]
  r    = score(roll)
  log reward: mean(r)
}"#;
    let rewards = r#"
def named(final_response, full_response):
    return {("4", "<think>\n5?</think>4"): 1, ("", "<think>\n5!"): 0}[final_response, full_response]
def listed(completions, final_response, full_response, **kwargs):
    return list(map(named, final_response, full_response))
def guess(response):
    return "5!" in response
"#;
    let model = model("tagged", "<|im_end|>");
    model.scene.write("reward.py", rewards);
    model.scene.write("rows.jsonl", &json!({ "question": "Assistant: <think>\n" }).to_string());

    for (function, options, reward, warnings) in [
        ("named", "", 0.5, 0),
        ("listed", "columns: true", 0.5, 0),
        ("guess", "", 0.5, 2),
        ("guess", "thoughts: inline", 0.5, 1),
        ("guess", "thoughts: separate", 0.0, 0),
    ] {
        let task = format!(
            "data rows = jsonl(\"rows.jsonl\") {{ question: text }}
fn prompt() = question
reward score(response: text) -> float = python(\"reward.py:{function}\", timeout: 600, {options})"
        );
        model.scene.write("task.rlhf", &task);
        let output = model.run(program, &["5?</think>4<|im_end|>", "5!<|im_end|>"]).ran.err;
        assert_eq!(output.matches("R415").count(), warnings, "{output}");
        assert_eq!(output.contains("`<think>`"), warnings == 2, "{output}");
        assert_eq!(model.scene.lines("out/metrics.jsonl")[0]["metrics"]["reward"], reward, "{output}");
    }
}

#[test]
fn leading_system_messages_are_joined_only_if_the_template_refuses_them() {
    let model = model("tagged", "<|im_end|>");
    let messages = json!([
        message("system", "Be brief."),
        message("developer", "Use digits."),
        message("user", "Go."),
        message("assistant", "4")
    ]);
    let prompt = || model.tokens.decode_all(&episode(&model, AGENT, &messages, &["4<|im_end|>"]).0.prompts[0]);
    assert!(prompt().contains("Be brief.<|im_end|>"));

    let refusal = "{% for m in messages[1:] if m.role == 'system' %}{{ raise_exception('only one') }}{% endfor %}";
    model.scene.write("model/chat_template.jinja", &format!("{refusal}{}", model.tokens.template().unwrap()));
    assert!(prompt().contains("Be brief.\n\nUse digits.<|im_end|>"));
}
