//! Sessions of a headless editor: the protocol over a pair of channels.

use serde_json::{Value, json};

use crate::editor;
use crate::editor::{Editor, PROGRAM, at, session};

fn text_edits(edits: &Value) -> Vec<String> {
    let list = edits.as_array().cloned().unwrap_or_default();
    list.iter().map(|e| e["newText"].as_str().unwrap_or_default().to_string()).collect()
}

#[test]
fn server_answers_hover_hints_symbols_and_references() {
    session(json!({}), |editor| {
        let uri = editor.open("program.rlhf", PROGRAM);
        assert_eq!(editor.diagnostics(&uri), Vec::<Value>::new());
        let hover = editor.request("textDocument/hover", at(&uri, PROGRAM, "roll.text"));
        let shown = hover["contents"]["value"].as_str().unwrap_or_default();
        assert!(shown.contains("roll: rollout[B, G, T]"), "{shown}");

        let hints = editor.request(
            "textDocument/inlayHint",
            json!({ "textDocument": { "uri": uri }, "range": {
                "start": { "line": 0, "character": 0 }, "end": { "line": 99, "character": 0 } } }),
        );
        let labels: Vec<&str> = hints.as_array().into_iter().flatten().filter_map(|h| h["label"].as_str()).collect();
        assert!(labels.contains(&": rollout[B, G, T]"), "{labels:?}");

        let symbols = editor.request("textDocument/documentSymbol", json!({ "textDocument": { "uri": uri } }));
        assert!(symbols.to_string().contains("train policy"), "{symbols}");

        let references = editor.request("textDocument/references", {
            let mut p = at(&uri, PROGRAM, "roll.text");
            p["context"] = json!({ "includeDeclaration": true });
            p
        });
        assert_eq!(references.as_array().map(Vec::len), Some(4), "{references}");
    });
}

#[test]
fn diagnostics_carry_codes_and_fixes_and_clear_after_an_edit() {
    session(json!({}), |editor| {
        let broken = PROGRAM.replace("log reward: mean(r)", "log reward: meen(r)");
        let uri = editor.open("program.rlhf", &broken);
        let diagnostics = editor.diagnostics(&uri);
        assert_eq!(diagnostics.len(), 1, "{diagnostics:?}");
        assert_eq!(diagnostics[0]["code"], "E010");
        assert_eq!(diagnostics[0]["severity"], 1);
        assert_eq!(diagnostics[0]["source"], "rlhf");
        assert!(diagnostics[0].get("codeDescription").is_none());
        assert_eq!(text_edits(&diagnostics[0]["data"]["edits"]), ["mean"]);

        let actions = editor.request(
            "textDocument/codeAction",
            json!({ "textDocument": { "uri": uri }, "range": diagnostics[0]["range"],
                    "context": { "diagnostics": diagnostics } }),
        );
        assert_eq!(actions[0]["kind"], "quickfix");
        let edits = &actions[0]["edit"]["changes"][&uri];
        assert_eq!(text_edits(edits), ["mean"]);
        assert_eq!(edits[0]["range"], diagnostics[0]["range"]);

        editor.replace(&uri, PROGRAM);
        assert_eq!(editor.diagnostics(&uri), Vec::<Value>::new());
    });
}

#[test]
fn diagnostics_list_secondary_labels_as_related_information() {
    session(json!({}), |editor| {
        let text = PROGRAM.replace("  log reward", "  again = logp(policy, roll)\n  log again: mean(again), reward");
        let uri = editor.open("program.rlhf", &text);
        let diagnostics = editor.diagnostics(&uri);
        let version = diagnostics.iter().find(|diagnostic| diagnostic["code"] == "E023").cloned();
        let version = version.unwrap_or_else(|| panic!("{diagnostics:?}"));

        let related = &version["relatedInformation"][0];
        assert_eq!(related["location"]["uri"], uri);
        assert!(related["message"].as_str().is_some_and(|m| m.contains("trained")));
    });
}

#[test]
fn positions_count_in_utf_16_unless_utf_8_is_offered() {
    let text = PROGRAM.replace(
        "  log reward",
        "  same = if roll.text == \"ä😀\" then meen(r) else 0\n  log same: mean(same), reward",
    );
    let line = text.lines().position(|l| l.contains("meen")).unwrap_or(0);
    let column = |encoding: &str| {
        let before = text.lines().nth(line).and_then(|l| l.split("meen").next());
        let before = before.unwrap_or_default();
        match encoding {
            "utf-8" => before.len(),
            _ => before.encode_utf16().count(),
        }
    };

    for (offered, used) in
        [(json!({}), "utf-16"), (json!({ "positionEncodings": ["utf-32", "utf-8", "utf-16"] }), "utf-8")]
    {
        session(json!({ "general": offered }), |editor| {
            assert_eq!(editor.capabilities["positionEncoding"], used);
            let uri = editor.open("program.rlhf", &text);
            let diagnostics = editor.diagnostics(&uri);
            assert_eq!(diagnostics[0]["code"], "E010", "{diagnostics:?}");
            assert_eq!(diagnostics[0]["range"]["start"]["line"], line);
            assert_eq!(diagnostics[0]["range"]["start"]["character"], column(used));
            let hover = editor.request(
                "textDocument/hover",
                json!({ "textDocument": { "uri": uri },
                        "position": { "line": line, "character": column(used) + 5 } }),
            );
            let shown = hover["contents"]["value"].as_str().unwrap_or_default();
            assert!(shown.contains("r: int[B, G]"), "{shown}");
        });
    }
}

#[test]
fn incremental_changes_apply_correctly_after_an_emoji() {
    session(json!({}), |editor| {
        let text = PROGRAM.replace("//! A program.", "//! Ein Übungsprogramm 😀.");
        let uri = editor.open("program.rlhf", &text);
        assert!(editor.diagnostics(&uri).is_empty());

        // One change is after the emoji, and one in the next line.
        let end = "//! Ein Übungsprogramm 😀".encode_utf16().count();
        editor.change(
            &uri,
            json!([
                { "range": { "start": { "line": 0, "character": end },
                             "end": { "line": 0, "character": end + 1 } }, "text": "😀" },
                { "range": { "start": { "line": 1, "character": 4 },
                             "end": { "line": 1, "character": 7 } }, "text": "sdt" },
            ]),
        );
        let diagnostics = editor.diagnostics(&uri);
        assert!(diagnostics.iter().any(|diagnostic| diagnostic["code"] == "E040"), "{diagnostics:?}");
        editor.change(
            &uri,
            json!([{ "range": { "start": { "line": 1, "character": 4 },
                                "end": { "line": 1, "character": 7 } }, "text": "std" }]),
        );
        assert!(editor.diagnostics(&uri).is_empty());
    });
}

#[test]
fn completion_on_a_broken_line_offers_the_axes_of_the_operand() {
    session(json!({}), |editor| {
        let text = PROGRAM.replace("  log reward", "  x = mean(ref, \n  log reward");
        let uri = editor.open("program.rlhf", &text);
        assert!(!editor.diagnostics(&uri).is_empty());

        let mut position = at(&uri, &text, "mean(ref, ");
        let character = position["position"]["character"].as_u64().unwrap_or(0) + 10;
        position["position"]["character"] = character.into();
        let completions = editor.request("textDocument/completion", position);
        let labels: Vec<&str> =
            completions.as_array().into_iter().flatten().filter_map(|o| o["label"].as_str()).take(3).collect();
        assert_eq!(labels, ["B", "G", "T"]);
    });
}

#[test]
fn rename_changes_every_use_or_refuses_with_a_reason() {
    session(json!({}), |editor| {
        let uri = editor.open("program.rlhf", PROGRAM);
        let position = at(&uri, PROGRAM, "ref  =");
        let span = editor.request("textDocument/prepareRename", position.clone());
        assert_eq!(span["placeholder"], "ref");

        let mut rename = position;
        rename["newName"] = "scored".into();
        let edit = editor.request("textDocument/rename", rename.clone());
        assert_eq!(edit["changes"][&uri].as_array().map(Vec::len), Some(2), "{edit}");

        rename["newName"] = "if".into();
        let refused = editor.request_error("textDocument/rename", rename);
        assert!(refused.contains("keyword"), "{refused}");
        let refused = editor.request_error("textDocument/prepareRename", at(&uri, PROGRAM, "k3(lp"));
        assert!(refused.contains("std.kl"), "{refused}");
    });
}

#[test]
fn formatting_edits_only_the_misformatted_line() {
    session(json!({}), |editor| {
        let text = PROGRAM.replace("ref  = logp(anchor, roll)", "ref=logp( anchor,roll )");
        let uri = editor.open("program.rlhf", &text);
        let params = json!({ "textDocument": { "uri": uri },
                             "options": { "tabSize": 8, "insertSpaces": false } });
        let edits = editor.request("textDocument/formatting", params.clone());
        assert_eq!(edits.as_array().map(Vec::len), Some(1), "{edits}");
        assert_eq!(edits[0]["range"]["start"]["line"], edits[0]["range"]["end"]["line"]);
        editor.replace(&uri, PROGRAM);
        let edits = editor.request("textDocument/formatting", params);
        assert_eq!(edits, json!([]));
    });
}

#[test]
fn definition_in_the_standard_library_opens_as_a_file() {
    session(json!({}), |editor| {
        let uri = editor.open("program.rlhf", PROGRAM);
        let location = editor.request("textDocument/definition", at(&uri, PROGRAM, "k3(lp"));
        let file = location["uri"].as_str().unwrap_or_default().to_string();
        let path = url::Url::parse(&file).ok().and_then(|u| u.to_file_path().ok());
        let path = path.expect("a file");
        assert!(path.ends_with("std.kl.rlhf"), "{}", path.display());

        let text = std::fs::read_to_string(&path).expect("the module is written");
        let line = location["range"]["start"]["line"].as_u64().unwrap_or(0) as usize;
        assert!(text.lines().nth(line).is_some_and(|l| l.starts_with("fn k3(")));

        // The editor opens it and asks about it.
        let library = editor.open_at(&path, &text);
        assert!(editor.diagnostics(&library).is_empty());
        let hover = editor.request("textDocument/hover", at(&library, &text, "ratio(p, q, limit)"));
        assert!(hover.to_string().contains("The log-ratio"), "{hover}");
    });
}

#[test]
fn imports_prefer_the_open_document_to_the_file_on_disk() {
    session(json!({}), |editor| {
        editor.write("mine.rlhf", "fn twice(x: float[..]) -> float[..] = x + x\n");
        let text = PROGRAM
            .replace("use std.kl", "use \"mine.rlhf\" { twice }\nuse std.kl")
            .replace("mean(r)", "mean(twice(r))");
        let uri = editor.open("program.rlhf", &text);
        assert!(editor.diagnostics(&uri).is_empty(), "as it is on disk");
        let location = editor.request("textDocument/definition", at(&uri, &text, "twice(r)"));
        assert!(location["uri"].as_str().is_some_and(|u| u.ends_with("/mine.rlhf")));

        let library = editor.open("mine.rlhf", "fn twise(x: float[..]) -> float[..] = x + x\n");
        let diagnostics = editor.diagnostics_of(&[&uri, &library]);
        assert_eq!(diagnostics[0][0]["code"], "E040", "as it is open: {diagnostics:?}");
        assert!(diagnostics[1].is_empty());

        editor.replace(&library, "fn twice(x: float[..]) -> float[..] = x + x\n");
        let diagnostics = editor.diagnostics_of(&[&uri, &library]);
        assert!(diagnostics[0].is_empty(), "{diagnostics:?}");

        editor.replace(&library, "fn twice(x: float[..]) -> float[..] = x + y\n");
        let diagnostics = editor.diagnostics_of(&[&uri, &library]);
        let import = text.lines().position(|l| l.contains("mine.rlhf"));
        assert_eq!(diagnostics[0][0]["range"]["start"]["line"].as_u64(), import.map(|l| l as u64));
        let related = &diagnostics[0][0]["relatedInformation"][0]["location"]["uri"];
        assert_eq!(related, &json!(library));

        editor.close(&library);
        assert!(editor.diagnostics(&uri).is_empty(), "as it is on disk again");
    });
}

#[test]
fn imports_are_reread_after_a_change_on_disk() {
    session(json!({}), |editor| {
        let text = PROGRAM.replace("use std.kl", "use \"mine.rlhf\" { twice }\nuse std.kl");
        let uri = editor.open("program.rlhf", &text);
        assert_eq!(editor.diagnostics(&uri)[0]["code"], "E040");

        let path = editor.write("mine.rlhf", "fn twice(x: float[..]) -> float[..] = x + x\n");
        editor.notify("workspace/didChangeWatchedFiles", json!({ "changes": [{ "uri": path, "type": 1 }] }));
        assert!(editor.diagnostics(&uri).is_empty());
    });
}

#[test]
fn server_registers_a_file_watcher_if_the_editor_supports_it() {
    let watching = json!({ "workspace": { "didChangeWatchedFiles": { "dynamicRegistration": true } } });
    session(watching, |editor| {
        let registration = editor.next_request();
        assert_eq!(registration.0, "client/registerCapability");
        assert!(registration.1.to_string().contains("**/*.rlhf"));
    });
}

#[test]
fn server_answers_requests_on_broken_programs() {
    session(json!({}), |editor| {
        for (i, text) in ["", "step over", "train {", "\u{feff}😀 \"", "use \"program.rlhf\" { x }"].iter().enumerate()
        {
            let uri = editor.open(&format!("broken{i}.rlhf"), text);
            editor.diagnostics(&uri);
            for method in ["hover", "completion", "definition"] {
                let position = json!({ "textDocument": { "uri": uri },
                                    "position": { "line": 7, "character": 70 } });
                editor.request(&format!("textDocument/{method}"), position);
            }
        }
    });
}

#[test]
fn server_survives_unknown_and_malformed_messages() {
    session(json!({}), |editor| {
        let uri = editor.open("program.rlhf", PROGRAM);
        editor.diagnostics(&uri);

        let unknown = editor.request_error("textDocument/selfDestruct", json!({}));
        assert!(unknown.contains("textDocument/selfDestruct"), "{unknown}");
        let wrong = editor.request_error("textDocument/hover", json!({ "where": 3 }));
        assert!(wrong.contains("cannot be read"), "{wrong}");

        editor.notify("textDocument/didChange", json!({ "nonsense": true }));
        editor.notify("$/setTrace", json!({ "value": "off" }));
        let nowhere = json!({ "textDocument": { "uri": "file:///nowhere.rlhf" },
                              "position": { "line": 0, "character": 0 } });
        assert_eq!(editor.request("textDocument/hover", nowhere), Value::Null);
        let hover = editor.request("textDocument/hover", at(&uri, PROGRAM, "roll.text"));
        assert!(hover.to_string().contains("rollout"));
    });
}

#[test]
fn file_checks_run_on_open_and_save() {
    editor::session_with(json!({}), true, |editor: &mut Editor| {
        editor.write("sums.jsonl", "{\"question\": \"1 + 1 =\"}\n");
        let lacks_column = |diagnostics: Vec<Value>| {
            diagnostics.iter().any(|diagnostic| diagnostic["code"] == "D301" && diagnostic["severity"] == 1)
        };
        let uri = editor.open("program.rlhf", PROGRAM);
        assert!(lacks_column(editor.diagnostics(&uri)));

        editor.change(&uri, json!([{ "text": format!("{PROGRAM}\n") }]));
        assert!(editor.diagnostics(&uri).is_empty(), "it is another text");

        editor.notify("textDocument/didSave", json!({ "textDocument": { "uri": uri } }));
        assert!(lacks_column(editor.diagnostics(&uri)));
    });
}

#[test]
fn data_errors_appear_at_the_data_declaration() {
    editor::session_with(json!({}), true, |editor: &mut Editor| {
        editor.write("sums.jsonl", "{\"question\": \"1 + 1 =\", \"answer\": \"2\"}\n{\n");
        let uri = editor.open("program.rlhf", PROGRAM);
        let diagnostics = editor.diagnostics(&uri);
        let diagnostic = diagnostics.iter().find(|diagnostic| diagnostic["code"] == "D300").expect("it is shown");
        let line = PROGRAM.lines().position(|l| l.starts_with("data sums"));
        assert_eq!(diagnostic["range"]["start"]["line"].as_u64(), line.map(|l| l as u64), "{diagnostic}");
    });
}
