//! The timeline that ranks record, in the report and as a trace.
#![cfg(target_os = "linux")]

use std::fs;

use rlhf_plan::estimate::timeline::{self, IterationRecord, TimedSpan};
use rlhf_test_support::Scene;

use crate::gpu::on_gpus;

const PROGRAM: &str = r#"
data sums = jsonl("sums.jsonl") { question: text }
model policy = causal("./model", dtype: f32, optim: adamw(1e-5))
step over sums[B: 2], iterations: 36 {
  roll = generate(policy, question, temperature: 1)[T: ..3]
  train policy { minimize mean(logp(policy, roll)) }
}
place apart on cluster(gpus: 2) {
  roll on gpus(1, 2)
  train policy on gpus(0, 2) { tp: 2 }
}
"#;

fn record(scene: &Scene, iteration: usize) -> IterationRecord {
    let text = scene.read(&format!("run/{}", timeline::file(iteration % timeline::SLOTS)));
    IterationRecord::parse(&text).filter(|record| record.iteration == iteration).expect("the iteration's record")
}

fn span<'r>(record: &'r IterationRecord, rank: usize, name: &str) -> &'r TimedSpan {
    record.ranks[rank].spans.iter().find(|span| span.name == name).unwrap_or_else(|| panic!("{name}: {record:?}"))
}

fn page(scene: &Scene) -> String {
    let ran = scene.rlhf(&["report", "run"]);
    assert_eq!(ran.code, 0, "{ran:?}");
    scene.read("run/report.html")
}

/// Checks that the spans of both ranks follow the flow of the data.
fn assert_causal(record: &IterationRecord) {
    let roll = span(record, 1, "roll");
    assert!(span(record, 0, "move policy").start < roll.start);

    let sampled: u32 = record.lengths.rollouts[0].responses.iter().sum();
    for call in [span(record, 0, "train policy"), span(record, 1, "train policy")] {
        assert!(roll.end <= call.start && call.waited > 0 && call.working_seconds() > 0.0, "{record:?}");
        assert_eq!(call.load.map(|load| load.response_tokens), Some(sampled.into()));
    }
}

#[test]
fn timeline_is_bounded_and_survives_resuming_and_damage() {
    let scene = Scene::with(&[("grpo.rlhf", PROGRAM)]);
    scene.train(&["grpo.rlhf", "--out", "run", "--iterations", "34"]);
    let folder = scene.path("run").join(timeline::FOLDER);
    assert_eq!(fs::read_dir(&folder).expect("the records").count(), timeline::SLOTS);
    // Clocks were aligned again before this iteration.
    assert_causal(&record(&scene, 34));
    let text = page(&scene);
    assert!(text.contains("the real lengths") && text.contains("<h2>Ranks"), "{text}");

    scene.train(&["--resume", "run", "--layout", "d1"]);
    let text = page(&scene);
    assert!(
        text.contains("the real lengths") && text.contains("median of 2 ") && !text.contains("<h2>Ranks"),
        "{text}"
    );

    scene.write(&format!("run/{}", timeline::file(9)), "{");
    for _ in 0..2 {
        let ran = scene.rlhf(&["report", "run", "--trace", "trace.json"]);
        assert!(ran.code == 0 && ran.err.contains("9.json` cannot be read"), "{ran:?}");
    }
    assert_eq!(scene.read("trace.json").matches(r#""train policy""#).count(), 13 * 2 + 2);
    assert_eq!(scene.rlhf(&["report", "run", "--trace", "run/manifest.json"]).code, 2);
    assert_eq!(scene.rlhf(&["report", "run", "run", "--trace", "trace.json"]).code, 2);

    // Older runs have neither file.
    fs::remove_file(scene.path("run/forecast-inputs.json")).expect("it was written");
    assert!(page(&scene).contains("all responses reach their limit"));
    fs::remove_dir_all(folder).expect("it was written");
    assert!(page(&scene).contains("Start times are derived"));
    assert!(scene.rlhf(&["report", "run", "--trace", "trace.json"]).err.contains("has no recorded timeline"));
}

#[test]
fn slow_timeline_on_gpus_has_waits() {
    let scene = Scene::with(&[("grpo.rlhf", PROGRAM)]);
    let ran = on_gpus(&scene, "2", &[("RLHF_DOCTOR", "off")], &["--out", "run", "--iterations", "2"]);
    assert_eq!(ran.code, 0, "{ran:?}");

    assert_causal(&record(&scene, 2));
    assert!(page(&scene).contains("the real lengths"));
}
