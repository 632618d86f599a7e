//! Ranges and ticks of an axis.

use rlhf_graph::display::number::number;

/// The range of values, widened where it would be empty.
pub fn extent(values: impl Iterator<Item = f64>) -> (f64, f64) {
    let (low, high) = values.fold((f64::INFINITY, f64::NEG_INFINITY), |(low, high), v| (low.min(v), high.max(v)));
    let gap = high - low;
    if gap > 1e-12 * high.abs().max(low.abs()) && gap > 0.0 {
        return (low, high);
    }

    let half = match high.abs() {
        0.0 => 0.5,
        size => size * 0.1,
    };
    (low - half, high + half)
}

/// Round numbers inside a range, two to six of them, with as many decimals as tell them apart.
pub fn ticks(low: f64, high: f64) -> Vec<(f64, String)> {
    let min_step = (high - low) / 5.0;
    if !min_step.is_finite() || min_step <= 0.0 {
        return vec![];
    }

    let unit = 10f64.powf(min_step.log10().floor());
    let step = [1.0, 2.0, 5.0, 10.0].into_iter().map(|m| m * unit).find(|step| *step >= min_step).unwrap_or(min_step);
    // Rounding errors of the division must not lose a tick at an end.
    let first = (low / step - 1e-9).ceil() as i64;
    let last = (high / step + 1e-9).floor() as i64;

    let decimals = (-(step * 1.001).log10().floor()).max(0.0) as usize;
    let largest = low.abs().max(high.abs());
    let text = |tick: f64| match largest {
        _ if tick == 0.0 => "0".into(),
        ..1e10 if step >= 1e6 => format!("{:.0}M", tick / 1e6),
        1e4..1e7 if step >= 1e3 => format!("{:.0}k", tick / 1e3),
        _ if decimals > 5 || largest >= 1e7 => number(tick),
        _ => format!("{tick:.decimals$}"),
    };

    let ticks = (first..=last.min(first + 10)).map(|i| i as f64 * step);
    ticks.map(|tick| (tick, text(tick))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_are_round_and_inside() {
        let texts = |low, high| {
            let ticks = ticks(low, high).into_iter();
            ticks.map(|t| t.1).collect::<Vec<_>>()
        };
        assert_eq!(texts(0.0, 19.8), ["0", "5", "10", "15"]);
        assert_eq!(texts(10.791, 10.794), ["10.791", "10.792", "10.793", "10.794"]);
        assert_eq!(texts(-0.1, 0.3), ["-0.1", "0", "0.1", "0.2", "0.3"]);
        assert_eq!(texts(65_000.0, 75_000.0), ["66k", "68k", "70k", "72k", "74k"]);
        assert_eq!(texts(0.0, 5e6), ["0", "1M", "2M", "3M", "4M", "5M"]);
        assert_eq!(texts(0.0, 3e-6), ["0", "1e-6", "2e-6", "3e-6"]);
        for (low, high) in [(-3.0, 7.5), (1e-6, 3e-6), (1e8, 3e8)] {
            let ticks = ticks(low, high);
            assert!((2..=6).contains(&ticks.len()), "{ticks:?}");
            assert!(ticks.iter().all(|t| t.0 >= low && t.0 <= high), "{ticks:?}");
        }
        assert!(ticks(1.0, 1.0).is_empty() && ticks(0.0, f64::NAN).is_empty());
    }

    #[test]
    fn extent_is_never_empty() {
        assert_eq!(extent([2.0, 1.0].into_iter()), (1.0, 2.0));
        assert_eq!(extent([0.0].into_iter()), (-0.5, 0.5));
        let (low, high) = extent([7.0, 7.0].into_iter());
        assert!(low < 7.0 && high > 7.0);
    }
}
