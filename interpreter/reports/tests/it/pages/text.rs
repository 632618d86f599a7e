//! The timeline in a terminal.

use insta::assert_snapshot;
use rlhf_plan::estimate::forecast::Forecast;
use rlhf_reports::{headline, timeline};

use super::forecasts;

fn shown(forecast: &Forecast, width: usize) -> String {
    format!("{}\n{}", timeline(forecast, width), headline(forecast))
}

#[test]
fn one_device_has_one_line() {
    assert_snapshot!(shown(&forecasts::one(), 80));
}

#[test]
fn devices_that_do_the_same_share_a_line() {
    assert_snapshot!(shown(&forecasts::eight(), 80));
}

#[test]
fn calls_without_room_have_numbers() {
    assert_snapshot!(shown(&forecasts::sixty_four(), 80));
}

#[test]
fn a_thousand_devices_have_as_many_lines_as_they_do_different_things() {
    assert_snapshot!(shown(&forecasts::thousand(), 80));
}

#[test]
fn a_narrow_terminal_shows_numbers() {
    assert_snapshot!(shown(&forecasts::eight(), 44));
}

#[test]
fn no_line_is_wider_than_the_terminal() {
    let all = [forecasts::one(), forecasts::eight(), forecasts::sixty_four(), forecasts::thousand()];
    for (width, forecast) in (40..200).flat_map(|width| all.iter().map(move |f| (width, f))) {
        let text = timeline(forecast, width);
        let widest = text.lines().map(|l| l.chars().count()).max();
        assert!(widest <= Some(width), "{width}:\n{text}");
    }
}

#[test]
fn nothing_to_draw_is_drawn_too() {
    let mut forecast = forecasts::eight();
    forecast.spans.clear();
    assert_eq!(timeline(&forecast, 80).lines().count(), 2);
    forecast.seconds = f64::NAN;
    forecast.nodes = 0;
    assert_eq!(timeline(&forecast, 0).lines().count(), 2);
}

#[test]
fn a_name_cannot_speak_to_the_terminal() {
    let mut forecast = forecasts::eight();
    forecast.spans[0].name = "roll\u{1b}[31m\n".into();
    let text = timeline(&forecast, 80);
    assert!(!text.contains('\u{1b}') && text.lines().count() == 5, "{text}");
}
