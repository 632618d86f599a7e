//! `rlhf explain`

use std::fmt::Write;

use rlhf_base::files::alike;
use rlhf_driver::{Error, Result};
use rlhf_lang::lint::{RULES, Rule};

use crate::args::Explain;
use crate::output;

/// Categories of diagnostics, by the code's first letter.
const LETTERS: [(char, &str); 6] = [
    ('E', "the program is invalid"),
    ('L', "lints about names, params and metrics"),
    ('M', "mistakes in the training algorithm"),
    ('D', "data, tokenizer and template"),
    ('P', "placement and memory"),
    ('R', "at run time"),
];

/// Prints a code's page, or all codes.
pub fn explain(args: &Explain) -> Result<u8> {
    let Some(code) = &args.code else {
        output::out(&list());
        return Ok(0);
    };

    let code = code.trim();
    if let Some(rule) = Rule::find(code) {
        output::out(&format!("{}\n", rule.page.trim_end()));
        return Ok(0);
    }

    let wanted = code.to_uppercase();
    let suggestion = alike(&wanted, RULES.iter().map(|rule| rule.code));
    let suggestion = suggestion.map_or(String::new(), |suggestion| format!("a similar code is `{suggestion}`; "));
    Err(Error::usage(
        format!("no diagnostic has the code `{code}`"),
        format!("{suggestion}`rlhf explain` lists all codes"),
    ))
}

fn list() -> String {
    let mut text = String::new();
    for (letter, meaning) in LETTERS {
        // Writing to a string cannot fail.
        let _ = writeln!(text, "{letter}  {meaning}");
        for rule in RULES.iter().filter(|rule| rule.code.starts_with(letter)) {
            let _ = writeln!(text, "  {}  {}", rule.code, rule.name());
        }
        text.push('\n');
    }
    text + "`rlhf explain CODE` prints a page.\n"
}
