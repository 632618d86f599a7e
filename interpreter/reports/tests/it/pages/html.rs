//! Pages and images are well-formed, self-contained and to scale, and model output cannot alter them.

use rlhf_plan::estimate::forecast::Forecast;
use rlhf_reports::{PlanPage, Run, plan_page, report_page, svg};

use super::{forecasts, runs};

const GRAPH: &str = "<svg viewBox=\"0 0 10 10\"><path d=\"M0 0L10 10\"/></svg>";

fn page(forecast: &Forecast) -> String {
    plan_page(&PlanPage { forecast, runners_up: &forecasts::runners_up(), graph: GRAPH })
}

fn report(iterations: usize) -> Run {
    Run::read("runs/ppo-1", runs::metrics(iterations), runs::samples(iterations))
}

/// Asserts that all elements are closed and properly nested, as in XML.
fn assert_well_formed(text: &str) {
    let body = text.strip_prefix("<!DOCTYPE html>").unwrap_or(text);
    let mut open: Vec<&str> = vec![];
    let mut rest = body;
    while let Some(start) = rest.find('<') {
        let (before, tag) = rest.split_at(start);
        // CSS may contain `>`.
        if open.last() != Some(&"style") {
            assert!(!before.contains('>'), "a stray `>` in {before:?}");
        }

        let end = tag.find('>').expect("a tag ends");
        let inner = &tag[1..end];
        assert_eq!(inner.matches('"').count() % 2, 0, "an attribute of <{inner}> ends");

        let name = inner.trim_start_matches('/').split([' ', '/', '\n']).next().unwrap_or_default();
        match (inner.starts_with('/'), inner.ends_with('/')) {
            (true, _) => assert_eq!(open.pop(), Some(name)),
            (_, true) => (),
            _ => open.push(name),
        }
        rest = &tag[end + 1..];
    }
    assert!(open.is_empty(), "{open:?} never end");
}

fn assert_self_contained(text: &str) {
    for word in ["src=", "href=", "@import", "url(", "<script", "<link", "<iframe", "javascript:"] {
        assert!(!text.contains(word), "{word}");
    }
    let addresses = text.matches("://").count();
    assert_eq!(addresses, text.matches("xmlns=\"http://www.w3.org/2000/svg\"").count());
}

#[test]
fn pages_and_images_are_well_formed_and_self_contained() {
    let plans = [forecasts::one(), forecasts::eight(), forecasts::sixty_four(), forecasts::thousand()];
    for forecast in plans {
        for text in [page(&forecast), svg(&forecast)] {
            assert_well_formed(&text);
            assert_self_contained(&text);
            assert!(!text.contains("NaN") && !text.contains("inf%"));
        }
    }
}

#[test]
fn plan_page_shows_time_memory_plan_and_alternatives() {
    let text = page(&forecasts::eight());
    for part in [
        "<b>19.8 s</b> per iteration",
        "<b>92 %</b> busy",
        "<b>70.8 of 80 GB</b> peak memory",
        "Estimated",
        "train critic on gpus(4, 8)",
        "train policy needs 112 of 80 GB",
        "does not fit",
        GRAPH,
    ] {
        assert!(text.contains(part), "{part}");
    }
}

#[test]
fn plan_page_draws_spans_to_scale() {
    let text = page(&forecasts::eight());
    // 7.9 of 19.8 seconds; then 10.3 to 19.8.
    assert_eq!(text.matches("x=\"0.00%\" y=\"42\" width=\"39.90%\"").count(), 1);
    assert_eq!(text.matches("x=\"52.02%\" y=\"42\" width=\"47.98%\"").count(), 1);
    // 13.5 of 80 GB.
    assert_eq!(text.matches("x=\"0.00%\" y=\"42\" width=\"16.88%\"").count(), 1);
}

#[test]
fn plan_page_marks_memory_that_does_not_fit() {
    let mut forecast = forecasts::eight();
    forecast.device_memory = 64_000_000_000;
    assert_eq!(page(&forecast).matches("does not fit</text>").count(), 1);
}

#[test]
fn plan_page_tolerates_an_invalid_forecast() {
    let mut forecast = forecasts::eight();
    forecast.spans[0].start = 9.0;
    forecast.spans[1].end = f64::INFINITY;
    forecast.spans[2].first = 99;
    forecast.spans[3].count = usize::MAX;
    forecast.device_memory = 0;
    let text = page(&forecast) + &rlhf_reports::timeline(&forecast, 80);
    assert!(text.contains("train policy") && !text.contains("NaN"));
}

#[test]
fn plan_page_escapes_program_text() {
    let mut forecast = forecasts::eight();
    let bad = "</title><script>alert('1')</script>";
    forecast.program = bad.into();
    forecast.cluster = bad.into();
    forecast.place = bad.into();
    forecast.spans[0].name = bad.into();
    forecast.spans[0].layout = bad.into();
    forecast.memory[0].largest = bad.into();
    for text in [page(&forecast), svg(&forecast)] {
        assert_well_formed(&text);
        assert_self_contained(&text);
    }
}

#[test]
fn report_escapes_model_output() {
    let text = report_page(&report(3));
    assert_well_formed(&text);
    assert_self_contained(&text);
    assert!(
        text.contains("12 + 9 is &lt;b&gt;21&lt;/b&gt; &amp; that&#39;s &quot;final&quot;.&lt;/p&gt;&lt;script&gt;")
    );
    assert!(text.contains("<p dir=\"auto\">القاهرة"));
}

#[test]
fn report_folds_and_truncates_a_long_response() {
    let text = report_page(&report(2));
    assert!(text.contains("<details><summary><p dir=\"auto\">one two three"));
    assert!(text.contains("more characters are in the run directory"));
    assert!(text.len() < 200_000, "{}", text.len());
}

#[test]
fn report_shows_measured_times_beside_the_forecast() {
    let run = Run { forecast: Some(forecasts::eight()), graph: GRAPH.into(), ..report(60) };
    let text = report_page(&run);
    assert_well_formed(&text);
    for part in [
        "<h3>Measured</h3>",
        "<h3>Forecast</h3>",
        "Difference",
        "than the forecast of 19.8 s",
        "Not in the forecast: next beta",
        GRAPH,
    ] {
        assert!(text.contains(part), "{part}");
    }
}

#[test]
fn report_draws_runs_of_any_length() {
    for iterations in [0, 1, 2, 13] {
        let text = report_page(&report(iterations));
        assert_well_formed(&text);
        assert!(!text.contains("NaN") && !text.contains("inf"), "{iterations}");
    }
    let empty = report_page(&Run::default());
    assert_well_formed(&empty);
    assert!(empty.contains("No iteration") && !empty.contains("<figure"));
}

#[test]
fn report_of_a_long_run_stays_under_300_kb() {
    let run = Run::read("runs/long", runs::metrics(10_000), Vec::<String>::new());
    assert_eq!(run.steps.len(), 10_000);
    let text = report_page(&run);
    assert!(text.len() < 300_000, "{}", text.len());
}

#[test]
fn report_skips_broken_lines_and_missing_numbers() {
    let lines = [
        r#"{"kind":"step","iteration":1,"metrics":{"reward":1.0,"kl":null},"seconds":{},"total_seconds":1.0,"sampled_tokens":0}"#,
        r#"{"kind":"step","iteration":2,"metrics":{"kl":null},"seconds":{},"total_seconds":1.0,"sampled_tokens":0}"#,
        r#"{"kind":"step","iteration":2,"metrics":{"reward":3.0},"seconds":{},"total_seconds":2.0,"sampled_tokens":0}"#,
        r#"{"kind":"step","iteration":3,"metr"#,
    ];
    let run = Run::read("runs/x", lines, ["", "{"]);
    let seconds: Vec<f64> = run.steps.iter().map(|r| r.total_seconds).collect();
    assert_eq!(seconds, [1.0, 2.0], "the later line of an iteration counts");
    let text = report_page(&run);
    assert_well_formed(&text);
    assert!(text.contains("<p class=\"change\">1 → 3</p>") && !text.contains("<b>kl</b>"));
}
