//! Users' functions under test: `Example:` lines in `rlhf check`, and `rlhf eval --use PROGRAM`.

use std::path::Path;

use rlhf_test_support::Scene;

const PROGRAM: &str = r#"use "lib.rlhf" { centred }
/// A weight.
param beta: float = 2
/// The model.
param base: checkpoint
state level: float = 0
data sums = jsonl("rows.jsonl") { prompt: text }
model policy = causal(base, optim: adamw(lr: 1e-6))

/// Example: with `r[G] = [1, 0]` and `level = 0`, `scaled(r, G)` is `[1, -1]`.
/// Example: with `r[G] = [1, 0]`, `level = 1` and `beta = 4`,
///   `scaled(r, G)` is `[3, -1]`.
fn scaled(r: float[..], over: axis) = beta * centred(r, over) + level

step over sums[B: 1], iterations: 1 {
  roll = generate(policy, prompt)[G: 2, T: ..4]
  next level = mean(scaled(chars(roll.text), G))
}
"#;

const LIBRARY: &str = "/// Example: with `r[G] = [1, 0]`, `centred(r, G)` is `[-0.5, 0.5]`.
fn centred(r: float[..], over: axis) = r - mean(r, over)
";

fn project() -> Scene {
    Scene::with(&[("in/mine.rlhf", PROGRAM), ("in/lib.rlhf", LIBRARY), ("in/rows.jsonl", "{\"prompt\": \"a\"}\n")])
}

/// The lines of `rlhf check` about examples.
fn findings(scene: &Scene, words: &[&str]) -> Vec<String> {
    let ran = scene.rlhf(&[&["check", "--format", "concise"], words].concat());
    ran.out.lines().chain(ran.err.lines()).filter(|line| line.contains("L017")).map(String::from).collect()
}

#[test]
fn examples_of_the_standard_library_hold() {
    let scene = Scene::new();
    let mut imports = String::new();
    for entry in Path::new(env!("CARGO_MANIFEST_DIR")).join("../stdlib/std").read_dir().unwrap().flatten() {
        let name = entry.file_name().into_string().unwrap();
        let text = std::fs::read_to_string(entry.path()).unwrap_or_default();
        if name.ends_with(".rlhf") && text.contains("Example:") {
            // One wrong example shows that the module's examples were evaluated.
            let marker = format!("last_of_{}", name.trim_end_matches(".rlhf"));
            scene.write(&name, &format!("{text}\n/// Example: `{marker}()` is `2`.\nfn {marker}() = 1\n"));
            imports += &format!("use \"{name}\" {{ {marker} }}\n");
        }
    }
    scene.write("all.rlhf", &imports);

    let findings = findings(&scene, &["all.rlhf"]);
    assert!(findings.len() > 12 && findings.len() == imports.lines().count(), "{findings:#?}");
    assert!(findings.iter().all(|line| line.contains("()` is `1`, and its example expects `2`")), "{findings:#?}");
}

#[test]
fn examples_use_default_params_and_report_location_and_values() {
    let findings = findings(&project(), &["in/mine.rlhf", "base=./absent", "beta=7"]);
    let [finding] = &findings[..] else { panic!("{findings:#?}") };
    assert!(finding.contains("lib.rlhf:1:56"), "{finding}");
    assert!(finding.contains("is `[0.5, -0.5]`, and its example expects `[-0.5, 0.5]`"), "{finding}");
}

#[test]
fn examples_compare_shapes_small_numbers_and_texts() {
    let lines = [
        ("a long answer gets less.", ""),
        ("`f(1 / 3)` is `0.333`.", ""),
        ("with `t = \"é 4\"`, `upper(t)` is `\"É 4\"`.", ""),
        ("`f(number(\"no\"))` is `null`.", ""),
        ("with `x[G, T] = [[1], [2, 3]]`, `f(x) * index(G)` is `[[0], [2, 3]]`.", ""),
        ("`f(iteration / iterations)` in iterations 2 to 3 of 4 is `[0.5, 0.75]`.", ""),
        ("`f(1e-6)` is `2e-6`.", "is `1e-6`"),
        ("`f(1000)` is `1001`.", "is `1000`"),
        ("`f(0 / 0)` is `0`.", "is `null`"),
        ("with `x[B, G] = [[1, 2]]`, `f(x)` is `[1, 2]`.", "is `[[1, 2]]`"),
        ("`f(y)` is `1`.", "no `y`"),
        ("with `x[G] = 1`, `f(x)` is `1`.", "no list for its axis"),
        ("with `x[G, T] = [[1], [2, 3]]`, `y[G, T] = [[1, 2], [3]]`, `f(x + y)` is `1`.", "elements along `T`"),
        ("`f(1)` in iterations 1 to 4000000000 of 4 is `[1]`.", "one per iteration"),
        ("`f(r)` is `0` if all rewards are.", "read as prose"),
    ];
    let comments = String::from_iter(lines.map(|(line, _)| format!("/// Example: {line}\r\n")));
    let findings = findings(&Scene::with(&[("f.rlhf", &(comments + "fn f(x: float[..]) = x\n"))]), &["f.rlhf"]);

    let expected = Vec::from_iter(lines.iter().map(|(_, part)| part).filter(|part| !part.is_empty()));
    assert_eq!(findings.len(), expected.len(), "{findings:#?}");
    assert!(findings.iter().zip(expected).all(|(line, part)| line.contains(part)), "{findings:#?}");
}

#[test]
fn examples_are_reported_as_unevaluated_without_the_rank_executable() {
    let scene = Scene::with(&[("lib.rlhf", LIBRARY), ("prose.rlhf", "/// Example: see the paper.\nfn f() = 1\n")]);
    for (file, is_named) in [("lib.rlhf", true), ("prose.rlhf", false)] {
        let output = scene.command(&["check", file, "--deny", "warnings"]).env("RLHF_RANK", "absent").output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{stderr}");
        assert_eq!(stderr.contains("not evaluated"), is_named, "{stderr}");
    }
}

#[test]
fn eval_sees_the_functions_and_params_of_a_program() {
    let scene = project();
    let eval =
        |words: &[&str]| scene.rlhf(&[&["eval", "--use", "in/mine.rlhf", "--let", "r[G]=[1,0]"], words].concat());
    for (param, expected) in [("base=m", 1.0), ("beta=6", 3.0)] {
        let ran = eval(&["max(scaled(r, G))", "--let", "level=0", param]);
        assert_eq!(ran.out.trim().parse(), Ok(expected), "{}", ran.err);
    }

    for (words, part) in [
        (&["scaled(r, G)"][..], "`level` has no value"),
        (&["base"], "E019"),
        (&["beta", "bta=1"], "names no param"),
        (&["beta", "--let", "beta=1", "--grad", "beta"], "names a param"),
    ] {
        let ran = eval(words);
        assert!(ran.code != 0 && ran.err.contains(part), "{words:?}: {}", ran.err);
    }
}
