//! The fallbacks and the speeds that follow from the findings of `rlhf doctor`.

use rlhf_formats::doctor::Verdict::{Agrees, Hung, Slower, Unchecked, Unused};
use rlhf_formats::doctor::{Finding, Flops, Peaks, Reason, Verdict, fallbacks};
use rlhf_graph::Dtype;

#[test]
fn fast_path_is_disabled_by_any_fault_but_not_by_one_slower_result() {
    let reason = |verdicts: [Verdict; 2]| {
        let findings =
            verdicts.map(|verdict| Finding { fast_path: Some("norm".into()), verdict, ..Finding::default() });
        fallbacks(&findings).get("norm").copied()
    };
    assert_eq!(reason([Agrees, Hung]), Some(Reason::Faulty));
    assert_eq!(reason([Unused, Slower]), Some(Reason::Slower));
    assert_eq!(reason([Agrees, Slower]), None);
    assert_eq!(reason([Unchecked, Unused]), None);
}

const PEAKS: Peaks = Peaks { bandwidth: 100.0, bf16: 1000.0, f32: 200.0 };

#[test]
fn share_of_takes_the_peak_that_bounds_the_kernel() {
    let timed = Finding { seconds: Some(2.0), ..Finding::default() };
    let computing = |dtype| Finding { flops: Some(Flops { count: 100, dtype }), ..timed.clone() };
    assert_eq!(computing(Dtype::Bf16).share_of(&PEAKS), Some(0.05));
    assert_eq!(computing(Dtype::F32).share_of(&PEAKS), Some(0.25));
    assert_eq!(Finding { bytes: Some(150), ..timed.clone() }.share_of(&PEAKS), Some(0.75));

    assert_eq!(timed.share_of(&PEAKS), None);
    assert_eq!(Finding { seconds: None, ..computing(Dtype::F32) }.share_of(&PEAKS), None);
}

#[test]
fn finding_of_release_0_5_opens() {
    let stored = r#"{"check": "norm", "fast_path": "norm", "subject": "qwen3 bf16", "verdict": "agrees", "error": 0.006,
        "seconds": 2.0, "fallback_seconds": 4.0, "bytes": 100, "kernels": ["norm_rms"], "detail": null}"#;
    let finding: Finding = serde_json::from_str(stored).unwrap();
    assert_eq!((finding.verdict, finding.share_of(&PEAKS)), (Agrees, Some(0.5)));
}
