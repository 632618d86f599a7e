//! Conversions between byte offsets and an editor's positions.

use rlhf_graph::source::{Encoding, Source};

#[test]
fn offset_inverts_position_in_both_encodings() {
    let text = "a = \"ä😀\"\r\n\nb = 1";
    let source = Source::new("x", text);
    let ends = text.char_indices().map(|(i, _)| i).chain([text.len()]);
    for at in ends.filter(|i| text.get(i.saturating_sub(1)..*i) != Some("\r")) {
        for encoding in [Encoding::Utf8, Encoding::Utf16] {
            let (line, units) = source.position(at as u32, encoding);
            assert_eq!(source.offset(line, units, encoding), at as u32, "{at}");
        }
    }
    assert_eq!(source.position(11, Encoding::Utf16), (0, 8));
    assert_eq!(source.position(11, Encoding::Utf8), (0, 11));
}

#[test]
fn offset_clamps_positions_outside_the_text() {
    let source = Source::new("x", "ä😀\nb");
    assert_eq!(source.offset(0, 99, Encoding::Utf16), 6);
    assert_eq!(source.offset(9, 0, Encoding::Utf16), 8);
    assert_eq!(source.offset(0, 2, Encoding::Utf16), 2);
}
