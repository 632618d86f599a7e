//! The standard library's mathematics against TRL, OpenRLHF, transformers and the papers' formulas.

use rlhf_test_support::losses::programs::LEFT_OUT;
use rlhf_test_support::losses::{CASES, expected, fixture, inputs, logits_norm};
use serde_json::{Value as Json, json};

use crate::eval_support::{Given, Program, assert_close};

/// Relative to a list's largest magnitude: some peers multiply by constants stored as f32.
const TOLERANCE: f64 = 1e-6;

fn given(name: &str, axes: &[&str], data: &Json) -> Given {
    let axes = axes.iter().map(|a| a.to_string()).collect();
    (name.to_string(), axes, data.clone())
}

#[test]
fn stdlib_values_and_gradients_match_trl_and_openrlhf() {
    let fixture = fixture();
    for case in CASES {
        let case_inputs = inputs(&fixture, case);
        let case_inputs: Vec<Given> = case_inputs.iter().map(|i| given(i.name, i.axes, &i.data)).collect();
        let program = Program::new(case.program, case.uses, &case_inputs);

        let reference = expected(&fixture, case);
        assert_close(case.path, &program.value(), &reference.value, TOLERANCE);

        let gradients: Vec<Json> = case.by.iter().map(|by| program.gradient(by)).collect();
        for (gradient, (by, theirs)) in gradients.iter().zip(&reference.gradients) {
            let label = format!("{} by {by}", case.path);
            assert_close(&label, gradient, theirs, TOLERANCE);
        }
        if let Some(norm) = reference.norm {
            let ours = logits_norm(&fixture, &gradients);
            let label = format!("{}, gradient", case.path);
            assert_close(&label, &json!(ours), &json!(norm), TOLERANCE);
        } else {
            assert_eq!(gradients.len(), reference.gradients.len(), "{}", case.path);
        }
    }
}

/// Fixture keys that are not losses: settings, inputs, and logged extras.
const NOT_CASES: &[&str] = &[
    "config",
    "metrics",
    "inputs",
    "note",
    "clip_ratio",
    "ppo_kl",
    "chosen",
    "rejected",
    "margin",
    "dpo_inputs",
    "avg_chosen_logps",
    "avg_rejected_logps",
    "beta",
    "values",
    "mask",
    "group",
];

fn paths(json: &Json, path: &str, out: &mut Vec<String>) {
    match json.as_object() {
        Some(map) if !map.contains_key("loss") && !map.contains_key("losses") => {
            for (key, part) in map.iter().filter(|(k, _)| !NOT_CASES.contains(&k.as_str())) {
                paths(part, &format!("{path}/{}", key.replace('/', "~")), out);
            }
        }
        _ => out.push(path.to_string()),
    }
}

#[test]
fn stdlib_cases_cover_every_trl_and_openrlhf_fixture() {
    let fixture = fixture();
    // `margin` is a case of TRL's reward model and an input of OpenRLHF's.
    let mut fixture_paths = vec!["trl/reward/margin".to_string()];
    for peer in ["openrlhf", "trl"] {
        paths(&fixture[peer], peer, &mut fixture_paths);
    }

    let is_covered =
        |path: &String| CASES.iter().any(|case| case.path == path) || LEFT_OUT.iter().any(|(left, _)| left == path);
    let missing: Vec<&String> = fixture_paths.iter().filter(|path| !is_covered(path)).collect();
    assert!(missing.is_empty(), "{missing:?}");
    assert!(fixture_paths.len() > 65, "{} cases", fixture_paths.len());
}

fn library() -> Json {
    serde_json::from_str(include_str!("../fixtures/library.json")).unwrap()
}

#[test]
fn stdlib_functions_match_the_formulas_of_their_papers() {
    let library = library();
    let cases = library["cases"].as_array().unwrap();
    assert!(cases.len() > 55, "{} cases", cases.len());

    for case in cases {
        let text = case["program"].as_str().unwrap();
        let uses: Vec<String> = serde_json::from_value(case["uses"].clone()).unwrap();
        let inputs = case["inputs"].as_object().unwrap();
        let inputs: Vec<Given> = inputs
            .iter()
            .map(|(name, input)| {
                let axes: Vec<String> = serde_json::from_value(input["axes"].clone()).unwrap();
                (name.clone(), axes, input["data"].clone())
            })
            .collect();

        let program = Program::new(text, &uses, &inputs);
        assert_close(text, &program.value(), &case["value"], 1e-9);
        for (by, theirs) in case["gradients"].as_object().unwrap() {
            let label = format!("{text} by {by}");
            assert_close(&label, &program.gradient(by), theirs, 1e-9);
        }
    }
}

#[test]
fn learning_rate_schedules_match_transformers() {
    let library = library();
    let rates = library["rates"].as_array().unwrap();
    assert!(rates.len() > 10);

    for rate in rates {
        let text = rate["program"].as_str().unwrap();
        let program = Program::new(text, &["std.optim"], &[]);
        let theirs = rate["values"].as_array().unwrap();
        let ours: Json = (1..=theirs.len()).map(|i| json!(program.in_iteration(i, theirs.len()))).collect();
        assert_close(text, &ours, &rate["values"], 1e-9);
    }
}
