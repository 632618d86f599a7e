//! Hub settings from environment variables, read as in huggingface_hub (its `constants.py` and `utils/_auth.py`), so that both
//! share the cache, the token and the timeouts.

use std::path::{Path, PathBuf};
use std::time::Duration;

use regex::{Captures, Regex};
use rlhf_base::secrets::Secret;

const ENDPOINT: &str = "https://huggingface.co";
/// Default timeout.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// Settings of all hub requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Base URL, without a trailing slash.
    pub endpoint: String,
    /// The variable that enables offline mode, if one does.
    pub offline: Option<&'static str>,
    /// Root of the cache.
    pub cache: Option<PathBuf>,
    /// The user's access token.
    pub token: Option<Token>,
    /// Timeout of a metadata request.
    pub etag_timeout: Duration,
    /// Read timeout during a download.
    pub download_timeout: Duration,
}

/// An access token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Token {
    /// The bearer token.
    pub text: Secret,
    /// The variable or file that it came from.
    pub source: String,
}

/// Lookup of a variable that is set and not empty.
type Variables<'v> = &'v dyn Fn(&str) -> Option<String>;

impl Settings {
    /// Reads this process's environment.
    pub fn of_environment() -> Settings {
        Settings::read(&|name| {
            let set = std::env::var(name).ok().filter(|v| !v.is_empty());
            set.or_else(|| match name {
                // Without `HOME`, the passwd entry counts.
                "HOME" => Some(std::env::home_dir()?.to_str()?.into()),
                _ => None,
            })
        })
    }

    fn read(variables: Variables) -> Settings {
        let path = |name: &str| Some(expand_path(&variables(name)?, variables));
        let home = path("HF_HOME").or_else(|| {
            let caches = path("XDG_CACHE_HOME");
            let caches = caches.or_else(|| Some(Path::new(&variables("HOME")?).join(".cache")));
            Some(caches?.join("huggingface"))
        });
        let cache = path("HF_HUB_CACHE").or_else(|| path("HUGGINGFACE_HUB_CACHE"));
        let cache = cache.or_else(|| Some(home.as_ref()?.join("hub")));

        // The first variable that is set decides, even if it is false.
        let offline = ["HF_HUB_OFFLINE", "TRANSFORMERS_OFFLINE"].into_iter().find(|name| variables(name).is_some());
        let endpoint = variables("HF_ENDPOINT").unwrap_or_else(|| ENDPOINT.into());
        let token_file = path("HF_TOKEN_PATH").or_else(|| Some(home?.join("token")));

        Settings {
            endpoint: endpoint.trim_end_matches('/').into(),
            offline: offline.filter(|name| is_true(name, variables)),
            cache: cache.and_then(|path| std::path::absolute(path).ok()),
            token: if is_true("HF_HUB_DISABLE_IMPLICIT_TOKEN", variables) {
                None
            } else {
                read_token(token_file.as_deref(), variables)
            },
            etag_timeout: seconds("HF_HUB_ETAG_TIMEOUT", variables),
            download_timeout: seconds("HF_HUB_DOWNLOAD_TIMEOUT", variables),
        }
    }
}

fn is_true(name: &str, variables: Variables) -> bool {
    let value = variables(name).unwrap_or_default().to_uppercase();
    ["1", "ON", "YES", "TRUE"].contains(&value.as_str())
}

fn seconds(name: &str, variables: Variables) -> Duration {
    let seconds = variables(name).and_then(|v| v.trim().parse().ok());
    seconds.filter(|n| *n > 0).map_or(DEFAULT_TIMEOUT, Duration::from_secs)
}

/// Reads the token from a variable, or else from the file of `hf auth login`.
fn read_token(token_file: Option<&Path>, variables: Variables) -> Option<Token> {
    let token = |text: String, source: String| {
        let text = text.replace(['\r', '\n'], "").trim().to_string();
        (!text.is_empty()).then_some(Token { text: Secret::new(text), source })
    };

    let names = ["HF_TOKEN", "HUGGING_FACE_HUB_TOKEN"];
    if let Some(name) = names.into_iter().find(|name| variables(name).is_some())
        && let Some(token) = token(variables(name)?, name.into())
    {
        return Some(token);
    }

    let token_file = token_file?;
    token(std::fs::read_to_string(token_file).ok()?, token_file.display().to_string())
}

/// Expands `~`, `$NAME` and `${NAME}` as Python's `expanduser` and `expandvars` do. An unset variable stays as it is.
fn expand_path(text: &str, variables: Variables) -> PathBuf {
    let home = || variables("HOME");
    let text = match text.strip_prefix('~') {
        Some(rest) if rest.is_empty() || rest.starts_with('/') => {
            home().map_or_else(|| text.into(), |home| home + rest)
        }
        _ => text.to_string(),
    };

    let names = Regex::new(r"\$(?:\{([^}]*)\}|([A-Za-z0-9_]+))").expect("a constant parses");
    let value = |captures: &Captures| {
        let name = captures.get(1).or_else(|| captures.get(2));
        let value = name.and_then(|name| variables(name.as_str()));
        value.unwrap_or_else(|| captures[0].into())
    };
    names.replace_all(&text, value).into_owned().into()
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use serde::Deserialize;

    use super::*;

    #[derive(Deserialize)]
    struct Case {
        set: HashMap<String, String>,
        cache: PathBuf,
        offline: bool,
        endpoint: String,
        token: Option<String>,
        answer: u64,
        silence: u64,
    }

    fn read(set: &HashMap<String, String>) -> Settings {
        Settings::read(&|name| match name {
            "HOME" => Some("/home/me".into()),
            _ => set.get(name).filter(|v| !v.is_empty()).cloned(),
        })
    }

    /// `tests/reference/hub_settings.py` wrote the fixture.
    #[test]
    fn settings_read_variables_as_huggingface_hub_does() {
        let cases = include_str!("../tests/fixtures/hub_settings.json");
        let cases: Vec<Case> = serde_json::from_str(cases).expect("the fixture is JSON");
        assert!(cases.len() > 30);

        for case in cases {
            let settings = read(&case.set);
            let token = settings.token.map(|token| format!("Bearer {}", token.text.expose()));
            assert_eq!(settings.cache, Some(case.cache), "{:?}", case.set);
            assert_eq!(settings.offline.is_some(), case.offline, "{:?}", case.set);
            assert_eq!(settings.endpoint, case.endpoint);
            assert_eq!(token, case.token, "{:?}", case.set);
            assert_eq!(settings.etag_timeout.as_secs(), case.answer);
            assert_eq!(settings.download_timeout.as_secs(), case.silence);
        }
    }

    #[test]
    fn settings_read_the_token_from_a_file() {
        let folder = tempfile::tempdir().expect("a temporary directory");
        std::fs::write(folder.path().join("token"), "kept\n").expect("a small file");
        let home = folder.path().display().to_string();
        let mut set = HashMap::from([("HF_HOME".to_string(), home)]);

        let token = read(&set).token.expect("it is in the file");
        assert_eq!(token.text.expose(), "kept");
        assert!(token.source.ends_with("/token"), "{}", token.source);

        set.insert("HF_TOKEN_PATH".into(), "/nowhere".into());
        assert_eq!(read(&set).token, None);
    }
}
