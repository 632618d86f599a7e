//! Checks that the product's sources use every environment variable in the manual's tables.

use std::collections::BTreeSet;
use std::path::Path;

use super::{captures, path, read, row_names};

const PAGE: &str = "docs/reference/commands.md";

/// Files and folders that are for developers, besides tests.
const SKIPPED: [&str; 4] = ["examples", "benches", "manual", "release"];

/// The product's code, without comments and tests.
#[derive(Default)]
struct Sources {
    /// Rust, Python and C++.
    code: String,
    shell: String,
}

impl Sources {
    fn read() -> Sources {
        let mut sources = Sources::default();
        for name in ["interpreter", "lang/graph", "kernels", "stdlib", "setup", "rlhf"] {
            sources.add(&path(name));
        }
        sources
    }

    fn add(&mut self, path: &Path) {
        let stem = path.file_stem().unwrap_or_default().to_string_lossy();
        if stem.ends_with("tests") || SKIPPED.contains(&&*stem) {
            return;
        }
        if let Ok(entries) = path.read_dir() {
            return entries.flatten().for_each(|entry| self.add(&entry.path()));
        }

        let (buffer, comment) = match path.extension().and_then(|e| e.to_str()) {
            Some("rs" | "cpp") => (&mut self.code, "//"),
            Some("py") => (&mut self.code, "#"),
            Some("sh") | None => (&mut self.shell, "#"),
            Some(_) => return,
        };
        let text = std::fs::read_to_string(path).unwrap_or_default();
        let text = text.split("#[cfg(test)]\nmod tests {").next();
        let lines = text.unwrap_or_default().split_inclusive('\n');
        buffer.extend(lines.filter(|line| !line.trim_start().starts_with(comment)));
    }

    /// The variables that the sources read or set, and other upper-case names.
    fn variables(&self) -> BTreeSet<String> {
        // A name with an underscore counts as any string literal, since many are read through tables and constants.
        let literals = captures(r#""([A-Z][A-Z0-9]*(?:_[A-Z0-9]+)+_?|OMPI_MCA_\w+)""#, &self.code);
        let call = r#"(?:env::var|var_os|env|environ\.get|environ|variables?|task:)[(\[ ]"([A-Z]+)""#;
        let calls = captures(call, &self.code);
        let shell = captures(r"(?:\$\{?|export )([A-Z][A-Z0-9_]+)", &self.shell);
        // The hub's client derives these names from a URL's scheme.
        let proxies = captures(r#""(\w+_proxy|\{\}_proxy)""#, &self.code);
        let proxies = proxies.iter().flat_map(|name| ["http", "https"].map(|s| name.replace("{}", s).to_uppercase()));

        literals.into_iter().chain(calls).chain(shell).chain(proxies).collect()
    }
}

#[test]
fn manual_variables_exist_in_the_sources() {
    let page = read(PAGE);
    let (_, tables) = page.split_once("\n## Environment variables\n").expect("the page has this heading");

    let documented: BTreeSet<String> = row_names(tables).into_iter().collect();
    assert!(documented.contains("RLHF_CACHE"), "{documented:?}");

    let used = Sources::read().variables();
    let stale: Vec<_> = documented.difference(&used).collect();
    assert!(stale.is_empty(), "{PAGE} lists {stale:?}, which no source uses");
}
