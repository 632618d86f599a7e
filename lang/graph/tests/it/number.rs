//! The formatting of numbers and quantities.

use rlhf_graph::display::number::{bytes, bytes_of, count, devices, duration, metric, number, parameters, percent};

#[test]
fn number_keeps_three_significant_digits() {
    let shown = [0.0, 0.5, 0.123456, 0.0012345, -1.0, 21.34, 12345.6, 1.234e-4, 2e9, f64::NAN];
    assert_eq!(shown.map(number), ["0", "0.5", "0.123", "0.00123", "-1", "21.3", "12346", "1.23e-4", "2e9", "–"]);
}

#[test]
fn metric_keeps_four_significant_digits() {
    let shown = [0.123456, 0.0012345, 21.34, 12345.6, 1.234e-4].map(metric);
    assert_eq!(shown, ["0.1235", "0.00123", "21.34", "12346", "1.23e-4"]);
    assert_eq!(metric(None), "–");
}

#[test]
fn quantities_are_formatted_with_their_units() {
    assert_eq!(
        [1e-5, 0.00172, 0.1284, 19.84, 59.97, 492.0, 11_100.0, f64::NAN].map(duration),
        ["0 ms", "1.7 ms", "0.128 s", "19.8 s", "1 min 0 s", "8 min 12 s", "3 h 5 min", "– s"]
    );
    assert_eq!([0.0, 0.004, 0.0001, 0.834, 1.0].map(percent), ["0 %", "0.4 %", "0 %", "83 %", "100 %"]);
    assert_eq!(parameters(134_515_008), "135M");
    assert_eq!([0, 1].map(|n| count(n, "row")), ["0 rows", "1 row"]);
    assert_eq!(bytes(520_000_000), "520 MB");
    assert_eq!(bytes_of(71_000_000_000, 80_000_000_000), "71 of 80 GB");
    assert_eq!(bytes_of(2_500_000, 16_000_000), "2.5 of 16 MB");
    assert_eq!((devices(0, 1), devices(4, 4)), ("device 0".into(), "devices 4–7".into()));
}
