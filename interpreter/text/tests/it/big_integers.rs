//! Integers beyond 64 bits in JSON.

use rlhf_text::big_integers::{digits, unwrap, wrap};
use serde_json::Value as Json;

#[test]
fn wrap_and_unwrap_keep_all_digits() {
    let text = r#"{"a":[2954312706550833698643,-9223372036854775809,18446744073709551615,0.5],"b":"\" 2954312706550833698643"}"#;
    let json: Json = serde_json::from_str(&wrap(text)).expect("JSON");
    assert_eq!(digits(&json["a"][1]), Some("-9223372036854775809"));
    assert_eq!(json["a"][2], u64::MAX);
    assert_eq!(unwrap(&json.to_string()), text);

    // A string that holds the wrapped form stays a string.
    let quoted = Json::from(json.to_string()).to_string();
    assert_eq!(unwrap(&quoted), quoted);
    assert_eq!(wrap("1.2954312706550833698643e3"), "1.2954312706550833698643e3");
}
