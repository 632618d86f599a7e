//! Tool calls that no template renders: malformed ones, drafts inside reasoning, and arguments of the wrong type.

use std::sync::LazyLock;

use rlhf_text::tool_calls::CallFormat::{self, *};
use rlhf_text::{Conversation, Message, Tokenizer, Tools, Turn, big_integers};
use serde_json::{Value, json};

const GEMMA_TEMPLATE: &str = include_str!("../fixtures/templates/own-gemma.jinja");

static TOKENIZER: LazyLock<Tokenizer> = LazyLock::new(|| {
    Tokenizer::load(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/tokenizer").as_ref()).unwrap()
});

/// The arguments of each call of a tool `f(x)` as JSON, and `!` for an error.
fn parse_calls(prompt: &str, form: CallFormat, turn: &str, x: &Value) -> String {
    let parameters = json!({ "properties": { "x": x, "y": {} }, "required": ["x"] });
    let tools = [json!({ "function": { "name": "f", "parameters": parameters } })];
    let ids = |text| TOKENIZER.encode(text, false).unwrap();
    let attempts = TOKENIZER.split(&ids(prompt), &ids(turn), Some(Tools { format: form, schemas: &tools })).calls;
    let shown = attempts.iter().map(|attempt| match attempt {
        Ok(call) => big_integers::unwrap(&json!(call.arguments).to_string()).into_owned(),
        Err(_) => "!".into(),
    });
    Vec::from_iter(shown).join(" ")
}

/// The order of vLLM's `coerce_to_schema_type`, but a value that fits no type is an error.
#[test]
fn unquoted_arguments_are_coerced_to_their_schema() {
    let of = |kind: &str| json!({ "type": kind });
    let optional = json!({ "type": "string", "nullable": true });
    let union = json!({ "anyOf": [of("string"), of("integer")] });
    let numbers = json!({ "type": "array", "items": of("integer") });

    for (schema, written, expected) in [
        (of("boolean"), "FALSE", "false"),
        (of("boolean"), "maybe", "!"),
        (optional.clone(), "null", "null"),
        (optional, "None", "null"),
        (of("string"), "null", r#""null""#),
        (of("string"), " 12 ", r#"" 12 ""#),
        (of("integer"), "007", "7"),
        (of("integer"), "3.0", "3"),
        (of("integer"), "3.5", "!"),
        (of("integer"), "null", "!"),
        (of("integer"), "2954312706550833698643", "2954312706550833698643"),
        (of("number"), "1e-3", "0.001"),
        (of("number"), "nan", "!"),
        (of("array"), "['a', None]", r#"["a",null]"#),
        (numbers.clone(), r#"["1", 2.0]"#, "[1,2]"),
        (numbers, r#"["a"]"#, "!"),
        (of("object"), "[1]", "!"),
        (union.clone(), "12", "12"),
        (union, "1 2", r#""1 2""#),
        (json!({ "type": "integer", "enum": [1, "all"] }), "all", r#""all""#),
        (json!({ "type": "string", "enum": ["a"] }), "zz", "!"),
        (json!({ "type": "array", "prefixItems": [{}, {}] }), "[1, 2, 3]", "!"),
        (json!({}), "20", "20"),
        (json!({}), "007", r#""007""#),
    ] {
        let expected = if expected == "!" { "!".into() } else { format!(r#"{{"x":{expected}}}"#) };
        for (form, turn) in [
            (Elements, format!("<function=f>\n<parameter=x>\n{written}\n</parameter>\n</function>")),
            (Keyed, format!("<tool_call>f\n<arg_key>x</arg_key>\n<arg_value>{written}</arg_value>\n</tool_call>")),
        ] {
            assert_eq!(parse_calls("", form, &turn, &schema), expected, "{turn}");
        }
    }
}

#[test]
fn json_arguments_are_coerced_to_their_schema() {
    for (kind, written, expected) in [
        (json!("integer"), r#""20""#, r#"{"x":20}"#),
        (json!("integer"), "3.0", r#"{"x":3}"#),
        (json!("integer"), r#""twenty""#, "!"),
        (json!("integer"), "true", "!"),
        (json!("boolean"), r#""false""#, r#"{"x":false}"#),
        (json!("string"), "20", r#"{"x":"20"}"#),
        (json!("string"), "[1]", "!"),
        (json!("string"), "1.10", "!"),
        (json!("array"), r#""[1]""#, r#"{"x":[1]}"#),
        (json!(["integer", "string"]), r#""20""#, r#"{"x":"20"}"#),
    ] {
        let call = format!(r#"{{"name": "f", "arguments": {{"x": {written}}}}}"#);
        for (form, turn) in [
            (Tagged, format!("<tool_call>{call}</tool_call>")),
            (Marked, format!(r#"[TOOL_CALLS]f[ARGS]{{"x": {written}}}"#)),
            (Pythonic, format!("<function_calls>f(x={written})</function_calls>")),
            (Gemma, format!("<|tool_call>call:f{{x:{}}}<tool_call|>", written.replace('"', "<|\"|>"))),
            (Bare, call.clone()),
        ] {
            assert_eq!(parse_calls("", form, &turn, &json!({ "type": kind })), expected, "{turn}");
        }
    }
}

#[test]
fn split_returns_a_call_or_an_error_for_each_attempt() {
    for (form, turn, expected) in [
        (Tagged, "<tool_call>CALL CALL</tool_call>", "1 1"),
        (Tagged, "<tool_call>CALL<tool_call>CALL", "1 1"),
        (Tagged, "<tool_call>CALL and more</tool_call> Then <tool_call>CALL</tool_call>", "1 ! 1"),
        (Tagged, "<tool_call></tool_call>", "!"),
        (Tagged, r#"<tool_call>{"name": "f", "x": 1}</tool_call>"#, "!"),
        (Tagged, r#"<tool_call>{"name": "f", "arguments": "{\"x\": 1}"}</tool_call>"#, "1"),
        (Bare, "CALL; CALL\nCALL", "1 1 1"),
        (Bare, "CALL Done.", "1 !"),
        (Bare, "<|python_tag|>f.call(x=1)", "!"),
        (Bare, "{'name': 'f', 'parameters': {'x': 1}}", "!"),
        (Bare, r#"{"name": "Mount Harrow", "height": 812}"#, ""),
        (Bare, "A call looks like CALL", ""),
        (Marked, "[TOOL_CALLS][CALL, CALL][TOOL_CALLS]f[CALL_ID]abcdefghi[ARGS]{\"x\": 1}", "1 1 1"),
        (Marked, "[TOOL_CALLS]f{\"x\": 1}", "!"),
        (Elements, "<tool_call>CALL</tool_call>", "!"),
        (Elements, "<function=f><parameter=x>1</parameter>2</function>", "!"),
        (Elements, "<function=f><parameter=y>2<parameter=x>1</parameter></function>", "!"),
        (Elements, "<function=f><parameter=x>1</parameter><parameter=x>2</parameter></function>", "!"),
        (Keyed, "<tool_call>CALL</tool_call>", "!"),
        (Keyed, "<tool_call>f<arg_key>x</arg_key></tool_call>", "!"),
        (Pythonic, "<function_calls>f(x=1)\nf( x = 1, )</function_calls>", "1 1"),
        (Pythonic, "<function_calls>f(1)</function_calls>", "!"),
        (Pythonic, "<function_calls>f(x=2 - 1)</function_calls>", "!"),
        (Pythonic, r"<function_calls>f(x=('''a'b''', True, '\d'))</function_calls>", r#"{"x":["a'b",true,"\\d"]}"#),
    ] {
        // `CALL` stands for a valid call, except within Mistral's tags.
        let turn = turn.replace("CALL_ID", "\0").replace("TOOL_CALLS", "\x01");
        let turn = turn.replace("CALL", r#"{"name": "f", "arguments": {"x": 1}}"#);
        let turn = turn.replace('\0', "CALL_ID").replace('\x01', "TOOL_CALLS");
        let read = parse_calls("", form, &turn, &json!({}));
        assert_eq!(read.replace(r#"{"x":1}"#, "1"), expected, "{turn}");
    }
}

#[test]
fn split_ignores_calls_inside_thoughts() {
    let call = |x: u8| format!(r#"<tool_call>{{"name": "f", "arguments": {{"x": {x}}}}}</tool_call>"#);
    let draft = call(0);
    let real = call(1);

    for (prompt, turn, is_called) in [
        ("", format!("<think>{draft}</think>{real}"), true),
        ("", format!("<think>I could write {draft}"), false),
        ("", format!("{draft} No.</think>{real}"), true),
        ("", format!("{real}<think>{draft}</think>"), true),
        ("", format!("I use no <think> tag.\n{real}"), true),
        ("<think>\n", format!("I could write {draft}"), false),
        ("<think>\n", format!("<tool_call>{{ </think>{real} </think>"), true),
        ("<think>\n\n</think>\n\n", real.clone(), true),
    ] {
        let expected = if is_called { r#"{"x":1}"# } else { "" };
        assert_eq!(parse_calls(prompt, Tagged, &turn, &json!({})), expected, "{prompt}{turn}");
    }
}

#[test]
fn gemma_calls_are_parsed_or_reported() {
    // Parentheses stand for the tags of a call, and `~` for the quote token.
    for (turn, expected) in [
        ("(call:f{x:1}) and (call:f{ x : 1, }", "1 1"),
        ("(call:f{})", "{}"),
        (r#"(call:f{~x~:"a\n","y":~a\n~})"#, r#"{"x":"a\n","y":"a\\n"}"#),
        ("(call:f{x:[None,null,true,-1e-3,{a b:[]}]})", r#"{"x":[null,null,true,-0.001,{"a b":[]}]}"#),
        ("(call:f{x:~,y:})<channel|>~})", r#"{"x":",y:}<tool_call|><channel|>"}"#),
        ("(call:f{x})(call:f{x:1})", "! 1"),
        ("(call:f{x:1,x:2})", "!"),
        ("(call:f{x:1 y:2})", "!"),
        ("(call:f{x:word})", "!"),
        ("(call:f{x:~open})", "!"),
        ("(call:f{x:})", "!"),
        ("(f{x:1})", "!"),
        ("<|channel>thought\n(call:f{x:0})<channel|>(call:f{x:1})", "1"),
        ("<|channel>thought\n(call:f{x:0})", ""),
    ] {
        let turn = turn.replace('(', "<|tool_call>").replace(')', "<tool_call|>").replace('~', "<|\"|>");
        assert_eq!(parse_calls("", Gemma, &turn, &json!({})).replace(r#"{"x":1}"#, "1"), expected, "{turn}");
    }
}

#[test]
fn gemma_calls_have_a_depth_limit() {
    for (open, close) in [("[", "]"), ("{x:", "}")] {
        for (depth, is_refused) in [(63, false), (64, true), (50_000, true)] {
            let turn = format!("<|tool_call>call:f{{x:{}1{}}}", open.repeat(depth), close.repeat(depth));
            assert_eq!(parse_calls("", Gemma, &turn, &json!({})) == "!", is_refused, "{open} {depth}");
        }
    }
}

/// A tokenizer in Gemma 4's format whose configuration lists no EOS.
fn gemma_tokenizer(template: &str) -> Tokenizer {
    let special = ["<|turn>", "<turn|>", "<|channel>", "<channel|>", "<|tool_response>", "<tool_response|>"];
    let config = json!({ "additional_special_tokens": special, "chat_template": template });

    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("tokenizer.json"), include_str!("../fixtures/tokenizer/tokenizer.json")).unwrap();
    std::fs::write(dir.path().join("tokenizer_config.json"), config.to_string()).unwrap();
    Tokenizer::load(dir.path()).unwrap()
}

#[test]
fn gemma_result_is_opened_once_after_any_end_token() {
    let tokenizer = gemma_tokenizer(GEMMA_TEMPLATE);
    assert_eq!(tokenizer.decode_all(tokenizer.eos()), "<turn|><|tool_response>");

    let result = [Message::new("tool", "Dry.").with("name", "f")];
    for (end, opening) in [("<|tool_response>", ""), ("<turn|>", "<|tool_response>"), ("}", "<|tool_response>")] {
        let sampled = tokenizer.encode(end, false).unwrap();
        let reply = tokenizer.reply(&Conversation::user("?"), &sampled, &result, Turn::Open).unwrap();
        assert_eq!(tokenizer.decode_all(&reply), format!(r#"{opening}<|"|>Dry.<|"|><tool_response|>"#));
    }
}

#[test]
fn gemma_thought_before_a_result_is_not_continued() {
    let tokenizer = gemma_tokenizer(GEMMA_TEMPLATE);
    let prompt = "<|turn>model\n<|channel>thought\nAsk.<channel|><|tool_response>Dry.<tool_response|>";
    let continued = |end| tokenizer.continued_thought(&tokenizer.encode(&format!("{prompt}{end}"), false).unwrap());
    assert_eq!(continued(""), None);
    assert_eq!(continued("<|channel>thought\n").as_deref(), Some("<|channel>thought\n"));
}

#[test]
fn gemma_template_is_refused_if_its_prompt_lacks_the_header_after_a_result() {
    assert_eq!(gemma_tokenizer(GEMMA_TEMPLATE).call_format().unwrap(), Gemma);

    let always_writes_header = GEMMA_TEMPLATE.replace("if not follows_result", "if true");
    let error = gemma_tokenizer(&always_writes_header).call_format().unwrap_err();
    assert!(error.code == "D316" && error.message.contains("no generation prompt"), "{error:?}");
}

#[test]
fn text_that_a_template_moves_after_a_result_is_trained_once_before_it() {
    let moves_text = GEMMA_TEMPLATE
        .replace(r#"message.content or """#, r#"message.content if loop.last or not message.tool_calls else """#)
        .replace("<tool_response|>", "<tool_response|>{{ loop.previtem.content }}");
    let calls = json!([{ "function": { "name": "f", "arguments": {} } }]);
    let response = Conversation::new([
        Message::new("assistant", "Wait.").with("tool_calls", calls),
        Message::new("tool", "Dry."),
        Message::new("assistant", "No."),
    ]);

    let tokenizer = gemma_tokenizer(&moves_text);
    let example = tokenizer.encode_example((&Conversation::user("?")).into(), (&response).into()).unwrap();
    assert_eq!(
        tokenizer.decode_all(&example.response),
        r#"Wait.<|tool_call>call:f{}<tool_call|><|tool_response><|"|>Dry.<|"|><tool_response|>No.<turn|>"#
    );
    assert!(example.assistant[0]);
    assert!(example.warnings[0].message.contains("moves the text beside tool calls"), "{:?}", example.warnings);
}
