//! Programs that would exhaust memory or the stack get a refusal with a place.

use std::process::Command;

use rlhf_test_support::{Scene, ran};

/// Each comment marks a place for a chain of bindings, and `RESULT` reads its end.
const PROGRAM: &str = r#"data sums = jsonl("sums.jsonl") { question: text }
model policy = causal("model", optim: adamw(lr: 1e-6))
// top
fn same(x: float[..]) {
  // function
  return x
}
step over sums[B: 4], iterations: 1 {
  roll = generate(policy, question)[G: 4, T: ..4]
  // step
  train policy {
    lp = logp(policy, roll)
    // train
    minimize -mean(same(lp) * RESULT)
  }
}
"#;

/// The program with `length` bindings after `first`. In `link`, `@` is the one before.
fn chained(place: &str, first: &str, link: &str, length: usize) -> String {
    let head = |i: usize| if place == "top" { format!("param x{i}: text") } else { format!("x{i}") };
    let links = (0..length).map(|i| format!("{} = {}\n", head(i + 1), link.replace('@', &format!("x{i}"))));
    PROGRAM.replace(&format!("// {place}"), &format!("{} = {first}\n{}", head(0), String::from_iter(links)))
}

/// Runs a program in 3 GB of address space and two minutes of CPU time, and checks its exit code and a part of its output.
fn assert_ends(program: &str, code: i32, part: &str) {
    let scene = Scene::with(&[("p.rlhf", program)]);
    let run = scene.command(&["run", "p.rlhf", "--threads", "1", "--no-save"]);
    let mut shell = Command::new("bash");
    shell.args(["-c", "ulimit -v 3000000 -t 120 && exec \"$@\"", "bash"]).arg(run.get_program()).args(run.get_args());
    shell.envs(run.get_envs().filter_map(|(name, value)| Some((name, value?))));

    let ran = ran(shell.current_dir(scene.path("")).output().unwrap());
    let output = ran.out + &ran.err;
    assert!(ran.code == code && output.contains(part), "{output}");
    assert!(code == 0 || output.split_once(part).is_some_and(|(_, rest)| rest.contains("p.rlhf:")), "{output}");
}

#[test]
fn huge_batch_is_refused_under_an_address_space_limit() {
    assert_ends(&PROGRAM.replace("G: 4", "G: 250000").replace("RESULT", "1"), 1, "ulimit -v");
}

#[test]
fn slow_exponentially_growing_texts_are_refused() {
    for (place, first, link, part) in [
        ("top", "\"ab\"", "@ + @", "E015"),
        ("step", "\"ab\"", "@ + @", "E015"),
        ("step", "question", "@ + @", " would "),
        ("train", "roll.text", "roll.text + join(@, G, \",\")", " would "),
    ] {
        assert_ends(&chained(place, first, link, 40).replace("RESULT", "chars(x40)"), 1, part);
    }
}

#[test]
fn slow_chains_of_bindings_run_up_to_their_limit() {
    for (place, first) in [("step", "chars(roll.text)"), ("train", "lp"), ("function", "x")] {
        assert_ends(&chained(place, first, "@ + 1", 20_000).replace("RESULT", "1"), 1, "E015");
    }
    assert_ends(&chained("train", "stop(lp)", "@ + 1", 4990).replace("RESULT", "x4990"), 0, "metrics.jsonl");
}
