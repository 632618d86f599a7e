//! The rewriting of CSV variants to standard CSV.

// The module is private and imports nothing from its crate, so it is compiled into the tests.
#[allow(dead_code)]
#[path = "../../src/formats/csv_normalizer.rs"]
mod private;

use std::io::Read;

use private::Normalizer;

fn normalize(text: &str, spaced: bool) -> String {
    let mut out = String::new();
    let escaped = text.contains('\\');
    let mut normalizer = Normalizer::new(text.as_bytes(), b',', spaced, escaped);
    normalizer.read_to_string(&mut out).expect("text stays text");
    out
}

#[test]
fn normalizer_drops_spaces_before_an_opening_quote() {
    let text = "a, \"b,  \"\"c\"\",  d\"\n  \"e\" , f \"g\"\n  ";
    assert_eq!(normalize(text, false), "a,\"b,  \"\"c\"\",  d\"\n\"e\" , f \"g\"\n  ");
    assert_eq!(normalize(" a, b c,  d\r\n e", true), "a,b c,d\ne");
}

#[test]
fn normalizer_doubles_backslash_escaped_quotes() {
    let text = r#""say \"hi\", \frac{1}{2}","b""#;
    assert_eq!(normalize(text, false), r#""say ""hi"", \frac{1}{2}","b""#);
}
