//! Diagnostic codes in stored files.

use rlhf_graph::diag::{Code, Diagnostic};

#[test]
fn code_is_serialized_as_its_text() {
    let diagnostic = Diagnostic::bare(Code::BadValue, "no such choice");

    assert_eq!(diagnostic, Diagnostic::bare("E013", "no such choice"));
    assert_eq!(serde_json::json!(diagnostic)["code"], "E013");
    assert_eq!(diagnostic.known_code(), Some(Code::BadValue));
}

#[test]
fn code_of_another_version_survives_deserialization() {
    let stored = r#"{"code": "R999", "level": "warning", "message": "new", "labels": []}"#;
    let diagnostic: Diagnostic = serde_json::from_str(stored).expect("any code is accepted");

    assert_eq!(diagnostic.code, "R999");
    assert_eq!(diagnostic.known_code(), None);
}
