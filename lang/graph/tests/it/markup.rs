//! Escaping for HTML and SVG.

use rlhf_graph::display::markup::escaped;

#[test]
fn escaped_replaces_markup_and_control_characters() {
    assert_eq!(
        escaped("<b a=\"1\" c='2'>&\u{0}\u{1b}\r\n\t"),
        "&lt;b a=&quot;1&quot; c=&#39;2&#39;&gt;&amp;\u{fffd}\u{fffd}\u{fffd}\n\t"
    );
    assert_eq!(escaped("مرحبا 你好 🙂"), "مرحبا 你好 🙂");
}
