//! Checks of untrusted programs and data.

use rlhf_test_support::Scene;
use rlhf_test_support::scripted::PROGRAM;

#[test]
fn check_limits_the_bytes_read_from_a_compressed_file() {
    let scene = Scene::scripted();
    // Eighty rows of a megabyte exceed the limit, so the broken row after them is never reached.
    let row = format!("{{\"question\": \"1\", \"answer\": \"{}\"}}\n", "a".repeat(1 << 20));
    scene.write("sums.jsonl", &(row.repeat(80) + "broken\n"));
    let packed = std::process::Command::new("gzip").arg(scene.path("sums.jsonl")).status();
    assert!(packed.expect("gzip starts").success());
    scene.write("sums.rlhf", &PROGRAM.replace("sums.jsonl", "sums.jsonl.gz"));

    assert_eq!(scene.rlhf(&["check", "sums.rlhf"]).code, 0);
    assert_eq!(scene.rlhf(&["check", "sums.rlhf", "--all-rows"]).code, 1);
}
