//! The first screen of a run's page: models, params, evaluations and reward.

use rlhf_plan::job::Report;
use rlhf_reports::{MeasuredMemory, Run, Verdict, comparison_page, report_page};

use super::forecasts;

/// Reports in which every metric equals the iteration.
fn reports(iterations: impl IntoIterator<Item = usize>, names: &[&str]) -> Vec<Report> {
    let report = |iteration: usize| Report {
        iteration,
        metrics: names.iter().map(|name| (name.to_string(), Some(iteration as f64))).collect(),
        ..Report::default()
    };
    iterations.into_iter().map(report).collect()
}

fn run(steps: &[&str], evals: &[&str]) -> Run {
    Run {
        name: "runs/a".into(),
        steps: reports(1..=30, steps),
        evals: reports([0, 15, 30].into_iter().filter(|_| !evals.is_empty()), evals),
        ..Run::default()
    }
}

/// The text of every caption before the first section.
fn results(page: &str) -> Vec<String> {
    let first_screen = page.split("<section>").next().unwrap_or_default();
    let text = |caption: &str| {
        let caption = caption.split("</figcaption>").next().unwrap_or_default();
        let texts = caption.split('<').filter_map(|tag| Some(tag.split_once('>')?.1.trim()));
        texts.filter(|text| !text.is_empty()).collect::<Vec<_>>().join(" | ")
    };
    first_screen.split("<figcaption>").skip(1).map(text).collect()
}

fn names(run: &Run) -> Vec<String> {
    let name = |caption: &String| caption.split(" | ").take(2).collect::<Vec<_>>().join(" ");
    results(&report_page(run)).iter().map(name).collect()
}

#[test]
fn results_begin_with_evaluations_and_reward() {
    let page = report_page(&run(&["kl", "reward", "policy.loss"], &["accuracy"]));
    assert_eq!(
        results(&page),
        [
            "accuracy | evaluation | 0 → 30 | iteration 0 → 30",
            "reward | training | 3 → 25.5 | mean of iterations 1–5 → 21–30"
        ]
    );
    assert_eq!(page.matches("<b>reward</b>").count(), 1);
    assert!(page.contains("<b>kl</b>") && !page.contains("no evaluations"));
}

#[test]
fn results_adapt_to_the_logged_metrics() {
    assert_eq!(names(&run(&["length", "nll", "policy.loss"], &[])), ["nll training"]);
    assert_eq!(names(&run(&["policy.loss"], &[])), ["policy.loss training"]);
    assert_eq!(names(&run(&["score"], &["score"])), ["score evaluation", "score training"]);
    let many = run(&["reward"], &["a", "b", "accuracy"]);
    assert_eq!(names(&many), ["accuracy evaluation", "a evaluation", "reward training"]);
    assert!(report_page(&many).contains("<b>b</b> <span>0 → 30</span>"));
    assert!(report_page(&run(&["reward"], &[])).contains("There are no evaluations"));
}

#[test]
fn results_show_a_single_value_without_a_change() {
    let page = report_page(&Run {
        steps: reports([1], &["reward"]),
        evals: reports([0], &["accuracy"]),
        end: Some("The run failed: `<b>` is <wrong> ` here.".into()),
        ..Run::default()
    });
    assert_eq!(
        results(&page),
        ["accuracy | evaluation | 0 | iteration 0 only", "reward | training | 1 | iteration 1 only"]
    );
    assert!(page.contains("failed: <code>&lt;b&gt;</code> is &lt;wrong&gt; ` here."));
}

#[test]
fn report_shows_models_params_and_measured_memory() {
    let page = report_page(&Run {
        program: "grpo".into(),
        base: Some("Qwen/Qwen3-8B".into()),
        models: vec![("policy".into(), "Qwen/Qwen3-8B".into())],
        params: vec![("system".into(), "`<hi>`".into()), ("rubric".into(), "é".repeat(999))],
        memory: Some(MeasuredMemory::Gpu(61_000_000_000)),
        forecast: Some(forecasts::one()),
        ..run(&["reward"], &[])
    });
    for part in [
        "grpo on Qwen3-8B",
        "éé…</bdi>",
        "policy <b><bdi>Qwen/Qwen3-8B<",
        "system <b><bdi>`&lt;hi&gt;`<",
        "<b>61 GB</b> measured at the end</span> <span><b>6.8 GB</b> forecast",
    ] {
        assert!(page.contains(part), "{part}");
    }
}

#[test]
fn comparison_starts_with_the_results_of_each_run() {
    let short = Run { name: "runs/b".into(), steps: reports(1..=2, &["reward"]), ..Run::default() };
    assert_eq!(
        results(&comparison_page(&[run(&["reward"], &["accuracy"]), short], &Verdict::default())),
        [
            "accuracy | evaluation | runs/a | 0 → 30 | iteration 0 → 30 | runs/b | – | not logged",
            "reward | training | runs/a | 3 → 25.5 | mean of iterations 1–5 → 21–30 | runs/b | 1 → 2 | iteration 1 → 2"
        ]
    );
}
