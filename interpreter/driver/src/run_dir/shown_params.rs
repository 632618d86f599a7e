//! The params at the top of a run's page: the given ones first, and only those defaults that say something about the run.

use rlhf_lang::graph::Const;
use rlhf_lang::settings::Setting;
use rlhf_reports::Run;

use super::manifest::Manifest;

/// Each param's name and value. A setting that the run has resolved shows its result, such as the `scheduled` iterations.
pub fn of(manifest: &Manifest, run: &Run, scheduled: Option<usize>) -> Vec<(String, String)> {
    let (given, defaults): (Vec<_>, Vec<_>) =
        manifest.param_texts().into_iter().partition(|(name, _)| manifest.overridden.contains(name));
    let uses_settings = manifest.libraries.iter().any(|library| library.file == "std.settings");
    let is_zero = |name: &str| manifest.params.get(name) == Some(&Const::Int(0));

    let resolved = |(name, value): (String, String)| {
        let value = match (name.as_str(), value.as_str()) {
            _ if !uses_settings || Setting::named(&name).is_none() => value,
            ("steps", "0") => scheduled?.to_string(),
            ("eval_every", "0") => run.evals.get(2).and(run.evals.get(1))?.iteration.to_string(),
            ("held_rows", "0") => "all".into(),
            ("epochs", _) if manifest.params.contains_key("steps") && !is_zero("steps") => return None,
            // These values switch a setting off.
            (_, "" | "[]" | "false" | "auto") | ("bits", "16") | ("hidden_size", _) => return None,
            _ if is_zero(&name) => return None,
            _ => value,
        };
        Some((name, value))
    };
    let shown = given.into_iter().chain(defaults.into_iter().filter_map(resolved));
    shown.map(|(name, value)| (name, if value.is_empty() { "\"\"".into() } else { value })).collect()
}
