//! Operations on conversations; implicit prompts against TRL: `tests/reference/extract_prompt.py` wrote the
//! fixture.

use std::collections::HashMap;

use rlhf_lang::graph::{Elem, TextOp};
use rlhf_runtime::eval::{EvalRequest, run};
use serde_json::{Value as Json, json};

use crate::expr_support::{B, Build};

fn value(op: TextOp, args: &[(&str, Elem, Json)], elem: Elem) -> Json {
    let mut build = Build::new();
    let inputs: Vec<_> = args.iter().map(|(n, e, _)| build.input(n, *e, &[B])).collect();
    let root = build.on_text(op, &inputs, elem);
    let inputs = args.iter().map(|(n, _, v)| (build.id(n), v.clone())).collect();
    let request = EvalRequest { graph: build.graph.clone(), root, inputs, grad: vec![] };
    run(&request).unwrap()["value"].clone()
}

#[test]
fn common_prefix_extracts_the_same_prompt_as_trl() {
    let text = include_str!("../fixtures/extract_prompt.json");
    let cases: HashMap<String, Json> = serde_json::from_str(text).unwrap();
    for (elem, name) in [(Elem::Text, "text"), (Elem::Chat, "chat")] {
        let field = |part: &str| cases[name][part].clone();
        let pair = [("x", elem, field("chosen")), ("y", elem, field("rejected"))];
        assert_eq!(value(TextOp::CommonPrefix, &pair, elem), field("prompt"), "{name}");

        let rest = [("x", elem, field("chosen")), ("p", elem, field("prompt"))];
        assert_eq!(value(TextOp::RemovePrefix, &rest, elem), field("rest"), "{name}");
    }
}

#[test]
fn remove_prefix_ignores_mismatch_and_none() {
    let texts = json!(["ab", "ab", null]);
    let prefixes = json!(["a", "b", "a"]);
    let args = [("x", Elem::Text, texts), ("p", Elem::Text, prefixes)];

    let rest = value(TextOp::RemovePrefix, &args, Elem::Text);
    assert_eq!(rest, json!(["b", "ab", null]));
    let common = value(TextOp::CommonPrefix, &args, Elem::Text);
    assert_eq!(common, json!(["", "", null]));
}

#[test]
fn opening_function_ends_before_the_assistant_and_system_option_prepends_a_message() {
    let message = |role: &str, content: &str| json!({"role": role, "content": content});
    let instruction = message("system", "s");
    let user = message("user", "u");
    let assistant = message("assistant", "a");

    let conversations = json!([[instruction, user, assistant, user, assistant], [user], [assistant, user]]);
    let opening = value(TextOp::Opening, &[("c", Elem::Chat, conversations)], Elem::Chat);
    assert_eq!(opening, json!([[instruction, user], [user], []]));

    let system = ("s", Elem::Text, json!(["s", "s"]));
    let texts = ("t", Elem::Text, json!(["u", "v"]));
    let with_system = value(TextOp::System, &[system.clone(), texts], Elem::Chat);
    assert_eq!(with_system, json!([[instruction, user], [instruction, message("user", "v")]]));
    let chats = ("t", Elem::Chat, json!([[user, assistant], [user]]));
    assert_eq!(
        value(TextOp::System, &[system, chats], Elem::Chat),
        json!([[instruction, user, assistant], [instruction, user]])
    );
}
