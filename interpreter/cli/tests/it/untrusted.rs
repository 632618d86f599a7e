//! Checks of untrusted programs and data.

use rlhf_test_support::Scene;
use rlhf_test_support::scripted::PROGRAM;

#[test]
fn reward_code_runs_only_if_allowed_and_is_announced_once() {
    for source in ["python(\"fine.py:fine\")", "command(\"sh -c 'touch ran; sed s/.*/1/'\")"] {
        let scene = Scene::scripted();
        let program = PROGRAM
            .replace("model policy", &format!("reward fine(t: text, answer: text) -> float = {source}\nmodel policy"))
            .replace("if roll.text == answer then 1 else 0", "fine(roll.text, answer)");
        scene.write("sums.rlhf", &program);
        scene.write("fine.py", "open('ran', 'w')\ndef fine(t, answer):\n    return float(t == answer)\n");

        for (words, runs) in [
            ("check sums.rlhf --no-scripts --on h200", false),
            ("check sums.rlhf --format github", false),
            ("plan sums.rlhf --no-scripts --plan auto", false),
            ("check sums.rlhf --format github --scripts", true),
            ("plan sums.rlhf", true),
        ] {
            let ran = scene.rlhf(&words.split(' ').collect::<Vec<_>>());
            assert_eq!(ran.code, 0, "{words}: {}", ran.err);
            assert_eq!(std::fs::remove_file(scene.path("ran")).is_ok(), runs, "{words}");
        }

        let is_announced = || scene.rlhf(&["check", "sums.rlhf"]).err.contains("`--no-scripts`");
        assert_eq!([is_announced(), is_announced()], [true, false]);
    }
}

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
