//! The HTML frame and styles of all pages, and the sections that plans and runs share.

use rlhf_graph::display::markup::escaped;
use rlhf_graph::display::number;
use rlhf_plan::estimate::forecast::Forecast;

use crate::bars::Bars;
use crate::curve;
use crate::iteration::Iteration;
use crate::memory;
use crate::timeline::class;

/// A whole page. Its content security policy allows no scripts and no URLs: model output stays text, even if this crate failed
/// to escape it.
pub fn document(title: &str, body: &str) -> String {
    format!(
        "<!DOCTYPE html>\n<html lang=\"en\">\n<head>\n<meta charset=\"utf-8\"/>\n\
         <meta http-equiv=\"Content-Security-Policy\" content=\"default-src 'none'; img-src data:; style-src 'unsafe-inline'\"/>\n\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\"/>\n\
         <meta name=\"color-scheme\" content=\"light dark\"/>\n\
         <title>{}</title>\n<style>\n{}{}{}\n</style>\n</head>\n<body>\n{body}</body>\n</html>\n",
        escaped(title),
        include_str!("drawing.css"),
        include_str!("page.css"),
        curve::palette(|class, colour| format!(".{class}{{--curve:{colour}}}")),
    )
}

/// Escapes a sentence, and renders its pairs of Markdown backticks as code.
pub fn prose(text: &str) -> String {
    let mut markup = String::new();
    let mut rest = text;
    while let [before, code, after] = rest.splitn(3, '`').collect::<Vec<_>>()[..] {
        markup += &format!("{}<code>{}</code>", escaped(before), escaped(code));
        rest = after;
    }
    markup + &escaped(rest)
}

/// The page header: its subject, a headline with its numbers in bold, and a note.
pub fn head(about: &str, sentence: &[(String, &str)], note: &str) -> String {
    header(about, &figures(sentence), note)
}

/// The page header with a plain title.
pub fn titled(about: &str, title: &str, note: &str) -> String {
    header(about, &format!("<b><bdi>{}</bdi></b>", escaped(title)), note)
}

fn header(about: &str, headline: &str, note: &str) -> String {
    format!(
        "<header>\n<p class=\"about\"><bdi>{}</bdi></p>\n<h1>{headline}</h1>\n<p>{}</p>\n</header>\n",
        escaped(about),
        prose(note)
    )
}

/// A section's key numbers in one line.
pub fn key_figures(sentence: &[(String, &str)]) -> String {
    format!("<p class=\"figures\">{}</p>\n", figures(sentence))
}

fn figures(sentence: &[(String, &str)]) -> String {
    let figure =
        |(number, words): &(String, &str)| format!("<span><b>{}</b> {}</span>", escaped(number), escaped(words));
    sentence.iter().map(figure).collect::<Vec<_>>().join(" ")
}

/// A section with an explanatory note. `content` is markup, the others are text.
pub fn section(title: &str, note: &str, content: &str) -> String {
    let note = match note {
        "" => String::new(),
        note => format!("<p>{}</p>\n", prose(note)),
    };
    format!("<section>\n<h2>{}</h2>\n{note}{content}</section>\n", escaped(title))
}

/// Bars as wide as the page.
pub fn drawing(bars: &Bars, label: &str) -> String {
    format!(
        "<svg role=\"img\" aria-label=\"{}\" width=\"100%\" height=\"{}\">\n{}</svg>\n",
        escaped(label),
        bars.height(),
        bars.elements()
    )
}

/// A legend of CSS classes and their labels.
pub fn legend(entries: &[(&str, &str)]) -> String {
    let entries: String =
        entries.iter().map(|(class, name)| format!("<li><i class=\"{class}\"></i>{}</li>", escaped(name))).collect();
    format!("<ul class=\"legend\">{entries}</ul>\n")
}

/// The legend of the kinds of calls in an iteration.
pub fn kinds(iteration: &Iteration) -> String {
    legend_of_classes(&Vec::from_iter(iteration.blocks.iter().map(|block| class(block.kind))))
}

/// The legend of a timeline whose pieces have these CSS classes.
pub fn legend_of_classes(classes: &[&str]) -> String {
    let names = [
        ("generate", "generation"),
        ("score", "scoring"),
        ("reward", "external reward"),
        ("train", "training"),
        ("move", "weight transfer"),
        ("other", "other"),
        ("waiting", "waiting or communicating"),
    ];
    let present: Vec<_> = names.into_iter().filter(|(class, _)| classes.contains(class)).collect();
    legend(&present)
}

/// Renders a table whose cells are markup. Each column has a name and a CSS class: `n` aligns numbers to the right, and
/// `wide` hides the column on a narrow screen.
pub fn table(columns: &[(&str, &str)], rows: &[Vec<String>]) -> String {
    let heads: String = columns.iter().map(|(name, class)| format!("<th class=\"{class}\">{name}</th>")).collect();
    let row = |cells: &Vec<String>| {
        let cells = columns.iter().zip(cells);
        let cells: String = cells.map(|((_, class), cell)| format!("<td class=\"{class}\">{cell}</td>")).collect();
        format!("<tr>{cells}</tr>\n")
    };
    let rows: String = rows.iter().map(row).collect();
    format!("<table>\n<thead><tr>{heads}</tr></thead>\n<tbody>\n{rows}</tbody>\n</table>\n")
}

/// The chart of forecast memory per device; empty if the forecast has none.
pub fn memory(forecast: &Forecast) -> String {
    if forecast.memory.is_empty() {
        return String::new();
    }
    let parts = memory::PARTS.map(|name| (name, name));
    format!(
        "<p>Forecast peak memory by device. Each device has {}.</p>\n{}{}",
        number::bytes(forecast.device_memory),
        drawing(&memory::bars(forecast), "memory by device"),
        legend(&parts)
    )
}

/// The plan as text.
pub fn place(forecast: &Forecast) -> String {
    if forecast.place.trim().is_empty() {
        return String::new();
    }
    let text = format!("<pre>{}</pre>\n", escaped(forecast.place.trim_end()));
    section("Plan", "Click the plan to select it, then copy it into the program.", &text)
}

/// The program's graph, which is SVG already.
pub fn graph(svg: &str) -> String {
    match svg.trim() {
        "" => String::new(),
        svg => {
            let figure = format!("<figure class=\"graph\">{svg}</figure>\n");
            section("Program", "The calls and the data flow between them. Dashed lines are model versions.", &figure)
        }
    }
}
