//! A program as the lines in which it differs from another.

/// Applies a diff to `base`. A hunk has context (` `), removed (`-`) and added (`+`) lines, and a line `@@` separates
/// hunks. The context and removed lines must match exactly one place in the base.
pub fn apply(base: &str, diff: &str) -> Result<String, String> {
    let mut lines: Vec<String> = base.lines().map(str::to_string).collect();
    for hunk in diff.split("@@\n") {
        let mut old = vec![];
        let mut new = vec![];
        for line in hunk.lines() {
            let (sign, rest) = line.split_at(line.len().min(1));
            match sign {
                " " | "" => {
                    old.push(rest);
                    new.push(rest.to_string());
                }
                "-" => old.push(rest),
                "+" => new.push(rest.to_string()),
                _ => return Err(format!("`{line}` begins with none of ` `, `-` and `+`")),
            }
        }
        if old.is_empty() {
            return Err(format!("a hunk names no line of the base:\n{hunk}"));
        }

        let matches: Vec<usize> = (0..lines.len())
            .filter(|i| {
                let here = lines.iter().skip(*i).map(String::as_str);
                here.take(old.len()).eq(old.iter().copied())
            })
            .collect();
        let [at] = matches[..] else {
            let places = matches.len();
            return Err(format!("{places} places of the base have these lines:\n{}", old.join("\n")));
        };
        lines.splice(at..at + old.len(), new);
    }
    Ok(lines.join("\n") + "\n")
}

#[test]
fn apply_needs_exactly_one_match_per_hunk() {
    let base = "a\nb\nc\n";
    assert_eq!(apply(base, " a\n-b\n+d\n").as_deref(), Ok("a\nd\nc\n"));
    assert_eq!(apply(base, "-a\n@@\n c\n+d\n").as_deref(), Ok("b\nc\nd\n"));
    assert!(apply(base, "-x\n").is_err());
    assert!(apply("a\na\n", "-a\n").is_err());
    assert!(apply(base, "+x\n").is_err());
}
