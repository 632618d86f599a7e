//! Checks that the manual describes every field of a run's metrics, samples and manifest, and every name of the
//! Python package.

use rlhf_plan::job::{FAILED, MetricsLine, Report};
use rlhf_workers::reward::UNSCORED;

use super::{between, captures, read, row_names};

const PAGE: &str = "docs/reference/files-and-events.md";

/// Asserts that each name has a row under a heading of the page. `outcome.seconds` is a row for `seconds`.
fn assert_rows(heading: &str, names: &[String]) {
    assert!(!names.is_empty(), "no names were found for `{heading}`");
    let page = read(PAGE) + "\n## ";
    let rows = row_names(between(&page, &format!("\n## {heading}\n"), "\n## "));
    let has_row = |name: &&String| {
        let is_part = |row: &String| row.split('.').any(|part| part == *name);
        rows.contains(name) || rows.iter().any(is_part)
    };
    let missing: Vec<_> = names.iter().filter(|name| !has_row(name)).collect();
    assert!(missing.is_empty(), "{PAGE}: `{heading}` lacks {missing:?}");
}

/// Returns the serialized fields of structs, from their source.
fn fields(file: &str, structs: &[&str]) -> Vec<String> {
    let source = read(file);
    let fields_of = |name: &&str| {
        let body = between(&source, &format!("pub struct {name} {{"), "\n}");
        let flattened = captures(r"#\[serde\(flatten\)\]\s+(?:pub )?(\w+):", body);
        let mut names = captures(r"(?m)^    (?:pub )?(\w+):", body);
        names.retain(|field| !flattened.contains(field));
        names
    };
    structs.iter().flat_map(fields_of).collect()
}

#[test]
fn manual_documents_every_metrics_field() {
    let spread = rlhf_formats::reward_spread::RewardSpread::of(&[1.0], 1).unwrap();
    // Every field is spelled out, with a value that is serialized, so that a new one does not compile until it is added here.
    let report = Report {
        sources: [("aime".into(), Default::default())].into(),
        tokens: [("roll".into(), Default::default())].into(),
        flops: [("sampling".into(), Default::default())].into(),
        rewards: [("roll".into(), spread)].into(),
        scorers: [("score".into(), spread)].into(),
        iteration: 1,
        metrics: [].into(),
        seconds: [].into(),
        total_seconds: 1.0,
        sampled_tokens: 1,
        answer_tokens: 1,
        moved_bytes: 1,
        engine_bytes: 1,
        gpu_memory: Some(1),
        gpu_utilisation: Some(1.0),
    };

    let kind = "step".into();
    let line = serde_json::json!(MetricsLine { kind, report });
    let names: Vec<String> = line.as_object().unwrap().keys().cloned().collect();
    assert_rows("metrics.jsonl", &names);
}

#[test]
fn manual_documents_every_automatic_metric() {
    let source = read("interpreter/runtime/src/train/metrics.rs");
    let names = captures(r#""(\w+)""#, between(&source, "\nfn names(", "\n}"));
    assert!(names.contains(&"grad_norm".into()), "{names:?}");

    let mut names: Vec<String> = names.iter().map(|name| format!("MODEL.{name}")).collect();
    names.extend([FAILED, UNSCORED, "retried/CAUSE", "unasked"].map(|name| format!("NAME/{name}")));
    let signs = captures(r#""(\w+)""#, &read("interpreter/runtime/src/interpret/sampling_health.rs"));
    names.extend(signs.iter().map(|name| format!("CALL.{name}")));
    let refill = read("interpreter/runtime/src/interpret/refill.rs");
    names.push(format!("AXIS.{}", between(&refill, "format!(\"{}.", "\"")));
    assert_rows("Automatic metrics", &names);
}

#[test]
fn manual_documents_every_sample_field() {
    let file = "interpreter/runtime/src/save/logs.rs";
    let names = fields(file, &["Sample<'a>", "EpisodeRecord<'a>"]);
    assert_rows("samples.jsonl", &names);
}

#[test]
fn manual_documents_every_evaluation_row_field() {
    assert_rows("eval-rows", &fields("interpreter/formats/src/eval_row.rs", &["EvalRow"]));
}

#[test]
fn manual_documents_every_manifest_field() {
    let file = "interpreter/driver/src/run_dir/manifest.rs";
    let structs = ["Manifest", "Versions", "RunOutcome"];
    assert_rows("manifest.json", &fields(file, &structs));
}

#[test]
fn manual_documents_every_python_name() {
    let source = read("setup/python/rlhf/__init__.py");
    let names = captures(r#""(\w+)""#, between(&source, "__all__ = [", "]"));
    assert!(names.contains(&"load_run".into()), "{names:?}");

    let words = captures(r"[`.](\w+)", &read("docs/reference/python.md"));
    let missing: Vec<_> = names.iter().filter(|n| !words.contains(n)).collect();
    assert!(missing.is_empty(), "python.md lacks {missing:?}");
}
