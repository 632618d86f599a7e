//! The README and the first page quote the shipped `grpo`; the README repeats figures of the results' pages.

use super::read;
use crate::markdown::Page;

#[test]
fn readme_quotes_the_step_of_the_shipped_grpo() {
    let program = read("algorithms/grpo.rlhf");
    let step = &program[program.find("step over").expect("a step")..];
    let step = &step[..step.find("\n}\n").expect("the step ends") + "\n}\n".len()];
    let blocks = Page::read("README.md".into()).blocks();
    let quoted = blocks.iter().filter(|block| block.language() == "rlhf");
    let quoted: Vec<&str> = quoted.map(|block| block.text.as_str()).collect();
    assert_eq!(quoted, [step]);
    let length = format!("{} lines", program.lines().count());
    assert!(read("README.md").contains(&length), "GRPO has {length}");
}

#[test]
fn first_program_is_the_shipped_grpo_without_comments() {
    let program = read("algorithms/grpo.rlhf");
    let code = program.lines().filter(|line| !line.starts_with("//"));
    let blocks = Page::read("docs/start/first-program.md".into()).blocks();
    let quoted = blocks.iter().find(|block| block.language() == "rlhf");
    let quoted = quoted.expect("the page has a program").text.lines();
    assert_eq!(quoted.collect::<Vec<_>>(), code.collect::<Vec<_>>());
}

#[test]
fn readme_figures_match_the_benchmarks() {
    let (readme, benchmarks) = (read("README.md"), read("docs/results/benchmarks.md"));
    let cell = |row: &str, column: usize| {
        let line = benchmarks.lines().find(|line| line.starts_with(row));
        let cell = line.and_then(|line| line.split('|').nth(column));
        cell.expect("the table has the row").trim()
    };

    // The first table has the everyday jobs.
    let table = benchmarks.lines().skip_while(|line| !line.starts_with("|---")).skip(1);
    let ratio_of = |row: &str| row.split('|').nth(4)?.split_whitespace().next()?.parse::<f64>().ok();
    let memory_percent_of = |row: &str| {
        let (trl, rlhf) = row.split('|').nth(5)?.trim().split_once(", ")?;
        Some(100.0 * rlhf.parse::<f64>().ok()? / trl.parse::<f64>().ok()?)
    };
    let rows = Vec::from_iter(table.take_while(|line| line.starts_with('|')));
    let range_of = |figure_of: fn(&str) -> Option<f64>, digits: usize| {
        let mut figures = Vec::from_iter(rows.iter().map(|row| figure_of(row).expect("each job has the figure")));
        figures.sort_by(f64::total_cmp);
        format!("{:.digits$} to {:.digits$}", figures[0], figures[figures.len() - 1])
    };

    for figure in [
        format!("{} times as fast", range_of(ratio_of, 1)),
        format!("in {} % of its memory", range_of(memory_percent_of, 0)),
        format!("in {}", cell("| `rlhf check grpo`, cached", 2)),
    ] {
        assert!(readme.contains(&figure), "the README lacks `{figure}`");
    }
}
