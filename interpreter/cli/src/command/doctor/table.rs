//! The report of `rlhf doctor` as Markdown, which reads in a terminal and in a bug report alike.

use rlhf_formats::doctor::{Fallbacks, Finding, Peaks, System, Verdict};
use rlhf_lang::display::number;
use rlhf_plan::job::DeviceType;

const COLUMNS: [&str; 9] = ["check", "model", "verdict", "error", "µs", "fallback µs", "GB/s", "TFLOP/s", "% of peak"];
/// Columns of text, which are aligned left.
const TEXT_COLUMNS: usize = 3;

const GIGA: f64 = 1e9;
const TERA: f64 = 1e12;

/// The versions, the GPUs and their peaks, and what a run on GPUs would lack.
pub fn system(system: &System, device: DeviceType, peaks: Option<Peaks>) -> String {
    let version_text = |version: &Option<String>| version.clone().unwrap_or_else(|| "not found".into());
    let mut text = format!(
        "* rlhf {}, torch {}\n* CUDA driver {}, NVRTC {}\n",
        crate::args::version(),
        version_text(&system.torch),
        version_text(&system.driver),
        version_text(&system.nvrtc),
    );

    for identical in system.gpus.chunk_by(|a, b| a == b) {
        text += &format!("* {} × {}\n", identical.len(), identical[0]);
    }
    if let Some(Peaks { bandwidth, bf16, f32 }) = peaks {
        text += &format!(
            "* Peaks: {:.0} GB/s, {:.0} TFLOP/s in bf16 and {:.0} in f32\n",
            bandwidth / GIGA,
            bf16 / TERA,
            f32 / TERA
        );
    }
    for missing in &system.missing {
        text += &format!("* For a run on GPUs: {missing}\n");
    }
    if device == DeviceType::Cpu {
        text += &format!("* Checking the CPU: {}\n", rlhf_driver::hardware::machine::cpu_name());
    }
    if let Some(url) = crate::bug::tracker() {
        text += &format!("* Report bugs at {url}\n");
    }
    text + "\n"
}

/// A row per finding, the details of those without a result, and the conclusion.
pub fn findings(findings: &[Finding], fallbacks: &Fallbacks) -> String {
    let mut rows = vec![COLUMNS.map(String::from)];
    rows.extend(findings.iter().map(row));
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let widths: [usize; COLUMNS.len()] = std::array::from_fn(width);
    rows.insert(1, widths.map(|width| "-".repeat(width)));

    let mut text = String::new();
    for row in &rows {
        for (column, (cell, width)) in row.iter().zip(widths).enumerate() {
            text += &match column {
                ..TEXT_COLUMNS => format!("| {cell:<width$} "),
                _ => format!("| {cell:>width$} "),
            };
        }
        text += "|\n";
    }
    text += "\n";

    for finding in findings {
        if let Some(detail) = &finding.detail {
            text += &format!("* {} ({}): {detail}\n", finding.check, finding.subject);
        }
    }

    let total = number::count(findings.len(), "check");
    text += &match findings.iter().filter(|finding| !has_passed(finding)).count() {
        0 => format!("All {total} passed.\n"),
        failed => format!("{failed} of {total} did not pass.\n"),
    };
    if !fallbacks.is_empty() {
        let names: Vec<&str> = fallbacks.keys().map(String::as_str).collect();
        text += &format!("Runs of these models take the fallback of: {}.\n", names.join(", "));
    }
    text
}

/// Whether a check has compared results and found them equal.
pub fn has_passed(finding: &Finding) -> bool {
    matches!(finding.verdict, Verdict::Agrees | Verdict::Slower)
}

fn row(finding: &Finding) -> [String; COLUMNS.len()] {
    let verdict = match finding.verdict {
        Verdict::Unused => "unused",
        Verdict::Unchecked => "UNCHECKED",
        Verdict::Agrees => "agrees",
        Verdict::Slower => "agrees, slower",
        Verdict::Disagrees => "DISAGREES",
        Verdict::Failed => "FAILED",
        Verdict::Hung => "HUNG",
    };

    let micros = |seconds: Option<f64>| seconds.map_or(String::new(), |s| format!("{:.0}", s * 1e6));
    let rate = |amount: Option<u64>, unit: f64| {
        let timed = amount.zip(finding.seconds);
        timed.map_or(String::new(), |(amount, seconds)| format!("{:.1}", amount as f64 / seconds / unit))
    };
    [
        finding.check.clone(),
        finding.subject.clone(),
        verdict.into(),
        finding.error.map_or(String::new(), |error| format!("{error:.0e}")),
        micros(finding.seconds),
        micros(finding.fallback_seconds),
        rate(finding.bytes, GIGA),
        rate(finding.flops.map(|flops| flops.count), TERA),
        finding.share_of_peak.map_or(String::new(), |share| format!("{:.0}", 100.0 * share)),
    ]
}
