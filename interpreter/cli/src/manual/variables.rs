//! Compares the manual's tables of environment variables with the variables in the product's sources.

use std::collections::BTreeSet;
use std::path::Path;

use super::{COMMANDS_PAGE, between, captures, path, read, row_names};

/// Files and folders that are for developers, besides tests.
const SKIPPED: [&str; 4] = ["examples", "benches", "manual", "release"];

/// Upper-case names in the sources that are not settings of the product.
const NOT_VARIABLES: &[&str] = &[
    // The prefix of libtorch's variables for symmetric memory.
    "TORCH_SYMM",
    // Python's opcodes.
    "LOAD_GLOBAL",
    "LOAD_NAME",
    "RAISE_VARARGS",
    // Cargo's variables for build scripts, and the shell's own.
    "CARGO_CFG_TARGET_OS",
    "CARGO_FEATURE_CLONE",
    "CARGO_MANIFEST_DIR",
    "CARGO_PKG_REPOSITORY",
    "CARGO_PKG_VERSION",
    "DEP_TCH_LIBTORCH_LIB",
    "BASH_REMATCH",
    "PWD",
    "SECONDS",
    // Settings of pip and uv that the libtorch download ignores.
    "PIP_CONSTRAINT",
    "PIP_REQUIRE_VIRTUALENV",
    "PIP_USER",
    "UV_CONSTRAINT",
    // Result codes of the CUDA driver.
    "CUDA_ERROR_NOT_SUPPORTED",
    "CUDA_ERROR_UNKNOWN",
    // Parts of variables' names.
    "CONNECTION_STRING",
    "HUGGING_FACE_",
    // Constants of the C++ build, Python, PEFT, transformers, Ray and OpenEnv.
    "USE_C10D_GLOO",
    "TYPE_CHECKING",
    "CAUSAL_LM",
    "SEQ_CLS",
    "LABEL_0",
    "LABEL_1",
    "STRICT_PACK",
    "STRICT_SPREAD",
    "CAPACITY_REACHED",
    "VALIDATION_ERROR",
];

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

    /// The variables that the sources read or set.
    fn variables(&self) -> BTreeSet<String> {
        // A name with an underscore counts as any string literal, since many are read through tables and constants.
        let literals = captures(r#""([A-Z][A-Z0-9]*(?:_[A-Z0-9]+)+_?|OMPI_MCA_\w+)""#, &self.code);
        let call = r#"(?:env::var|var_os|env|environ\.get|environ|variables?|task:)[(\[ ]"([A-Z]+)""#;
        let calls = captures(call, &self.code);
        let shell = captures(r"(?:\$\{?|export )([A-Z][A-Z0-9_]+)", &self.shell);
        // The hub's client derives these names from a URL's scheme.
        let proxies = captures(r#""(\w+_proxy|\{\}_proxy)""#, &self.code);
        let proxies = proxies.iter().flat_map(|name| ["http", "https"].map(|s| name.replace("{}", s).to_uppercase()));

        let names = literals.into_iter().chain(calls).chain(shell).chain(proxies);
        names.filter(|name| !NOT_VARIABLES.contains(&name.as_str())).collect()
    }
}

#[test]
fn manual_documents_exactly_the_variables_of_the_sources() {
    let page = read(COMMANDS_PAGE);
    let (_, tables) = page.split_once("<!-- end -->").expect("the commands end");
    assert_eq!(between(tables, "\n## ", "\n"), "Environment variables");

    let documented: BTreeSet<String> = row_names(tables).into_iter().collect();
    let used = Sources::read().variables();
    let missing: Vec<_> = used.difference(&documented).collect();
    let stale: Vec<_> = documented.difference(&used).collect();
    assert!(
        missing.is_empty() && stale.is_empty(),
        "{COMMANDS_PAGE} needs rows for {missing:?} (or add them to NOT_VARIABLES), and no source uses {stale:?}"
    );
}
