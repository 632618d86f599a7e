//! The timeline in a terminal.

use insta::assert_snapshot;
use rlhf_plan::estimate::forecast::Forecast;
use rlhf_reports::{headline, timeline};

use super::forecasts;

fn shown(forecast: &Forecast, width: usize) -> String {
    format!("{}\n{}", timeline(forecast, width), headline(forecast))
}

#[test]
fn timeline_of_one_device_has_one_line() {
    assert_snapshot!(shown(&forecasts::one(), 80));
}

#[test]
fn timeline_merges_devices_with_the_same_calls() {
    assert_snapshot!(shown(&forecasts::eight(), 80));
}

#[test]
fn timeline_numbers_calls_whose_names_do_not_fit() {
    assert_snapshot!(shown(&forecasts::sixty_four(), 80));
}

#[test]
fn timeline_of_a_thousand_devices_has_a_line_per_group() {
    assert_snapshot!(shown(&forecasts::thousand(), 80));
}

#[test]
fn timeline_uses_numbers_in_a_narrow_terminal() {
    assert_snapshot!(shown(&forecasts::eight(), 44));
}

#[test]
fn timeline_is_never_wider_than_the_terminal() {
    let plans = [forecasts::one(), forecasts::eight(), forecasts::sixty_four(), forecasts::thousand()];
    for (width, forecast) in (40..200).flat_map(|width| plans.iter().map(move |f| (width, f))) {
        let text = timeline(forecast, width);
        let widest = text.lines().map(|l| l.chars().count()).max();
        assert!(widest <= Some(width), "{width}:\n{text}");
    }
}

#[test]
fn timeline_tolerates_an_empty_forecast() {
    let mut forecast = forecasts::eight();
    forecast.spans.clear();
    assert_eq!(timeline(&forecast, 80).lines().count(), 2);
    forecast.seconds = f64::NAN;
    forecast.nodes = 0;
    assert_eq!(timeline(&forecast, 0).lines().count(), 2);
}

#[test]
fn timeline_blanks_control_characters() {
    let mut forecast = forecasts::eight();
    forecast.spans[0].name = "roll\u{1b}[31m\n".into();
    let text = timeline(&forecast, 80);
    assert!(!text.contains('\u{1b}') && text.lines().count() == 5, "{text}");
}
