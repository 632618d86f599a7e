//! Environment variables of reward processes: hides secrets and restores the library path.

use std::env;
use std::process::Command;

use url::Url;

/// The dynamic linker's search path.
pub const LIBRARY_PATH: &str = if cfg!(target_os = "macos") { "DYLD_LIBRARY_PATH" } else { "LD_LIBRARY_PATH" };

/// A rank's copy of [`LIBRARY_PATH`] from before libtorch was added.
pub const USERS_LIBRARY_PATH: &str = "RLHF_USERS_LIBRARY_PATH";

/// Lists the hidden variables for the worker, so that it can explain a failure that names one.
const HIDDEN: &str = "RLHF_HIDDEN";

/// Word suffixes in the names of secrets: `HF_TOKEN`, `PGPASSWORD`; not `MAX_TOKENS`.
const ENDINGS: [&str; 9] =
    ["TOKEN", "SECRET", "SECRETS", "PASSWORD", "PASSWD", "PASSPHRASE", "APIKEY", "CREDENTIAL", "CREDENTIALS"];
/// Whole words in the names of secrets.
const WORDS: [&str; 10] = ["KEY", "KEYS", "PASS", "AUTH", "AUTHORIZATION", "PAT", "JWT", "COOKIE", "DSN", "WEBHOOK"];

/// Whether a variable holds a secret, by its name or by credentials in its value.
pub fn is_secret(name: &str, value: &str) -> bool {
    let name = name.to_ascii_uppercase();
    let mut words = name.split(|c: char| !c.is_ascii_alphabetic());
    words.any(|word| WORDS.contains(&word) || ENDINGS.iter().any(|ending| word.ends_with(ending)))
        || ["_PWD", "CONNECTION_STRING"].iter().any(|ending| name.ends_with(ending))
        || value
            .split_whitespace()
            .flat_map(Url::parse)
            .any(|url| url.password().is_some() || !url.username().is_empty())
}

/// Strips user, password and query from a URL, since any of them may be a key. Other text stays unchanged.
pub fn without_credentials(text: &str) -> String {
    let Some((scheme @ ("http" | "https"), rest)) = text.split_once("://") else {
        return text.into();
    };
    let rest = rest.split(['?', '#']).next().unwrap_or_default();
    let host = rest.split('/').next().unwrap_or_default();
    format!("{scheme}://{}", &rest[host.rfind('@').map_or(0, |at| at + 1)..])
}

/// Gives a command the user's environment without secrets, except those that are `named`.
pub(crate) fn prepare(command: &mut Command, named: &[String]) {
    let mut hidden = vec![];
    for (name, value) in env::vars_os() {
        let shown = name.to_string_lossy().into_owned();
        if is_secret(&shown, &value.to_string_lossy()) && !named.contains(&shown) {
            command.env_remove(name);
            hidden.push(shown);
        }
    }
    command.env(HIDDEN, hidden.join(" "));
    // The iteration order of a set of strings must be reproducible.
    command.env("PYTHONHASHSEED", env::var_os("PYTHONHASHSEED").unwrap_or("0".into()));
    restore_libraries(command);
}

/// Restores the user's library path: their Python may have another torch, which must not load the rank's libtorch.
fn restore_libraries(command: &mut Command) {
    match env::var_os(USERS_LIBRARY_PATH) {
        Some(path) if path.is_empty() => command.env_remove(LIBRARY_PATH),
        Some(path) => command.env(LIBRARY_PATH, path),
        None => return,
    };
    command.env_remove(USERS_LIBRARY_PATH);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_keeps_its_host_and_its_path() {
        assert_eq!(without_credentials("https://me:pw@host/run/@a/b?key=1"), "https://host/run/@a/b");
    }

    #[test]
    fn secrets_are_told_from_settings() {
        for name in [
            "HF_TOKEN",
            "OPENAI_API_KEY",
            "AWS_SECRET_ACCESS_KEY",
            "PGPASSWORD",
            "SSH_AUTH_SOCK",
            "npm_token2",
            "MYSQL_PWD",
        ] {
            assert!(is_secret(name, "x"), "{name}");
        }
        for name in ["PATH", "PWD", "MAX_TOKENS", "TOKENIZERS_PARALLELISM", "GIT_AUTHOR_NAME", "HF_ENDPOINT"] {
            assert!(!is_secret(name, "http://localhost/a"), "{name}");
        }
        assert!(is_secret("DATABASE_URL", "postgres://me:pw@localhost/db"));
    }
}
