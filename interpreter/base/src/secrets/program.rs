//! The secrets of a program: declared by the types of its params, or guessed from the names of params and arguments.
//!
//! To "learn" a secret is to record its value for the process, so that it is masked wherever it appears later.

use rlhf_graph::{Const, Graph, Param, Reward, Secrecy};

use super::known::{self, Certainty, is_distinct};
use super::recognize::{is_secret_name, is_secret_value, is_unambiguous, looks_like_a_key};
use super::{is_sealed, public};

/// A text that is treated as a secret without being declared one.
pub enum Guess<'g> {
    Param(&'g Param),
    /// A string in the `args:` of a reward or an environment.
    Argument {
        reward: &'g Reward,
        name: &'g str,
    },
}

/// Learns which params are declared secret and which public. Call it before [`learn`](super::learn) reads the program's text, which
/// would take `token_average: "token-mean"` for a key.
pub fn learn_declarations(params: &[Param]) {
    for param in params {
        match param.secrecy() {
            Secrecy::Undeclared => public::remove(&param.name),
            Secrecy::Secret => {
                public::remove(&param.name);
                // An overridden default is still in the program's text.
                for secret in text_of(param).into_iter().chain(written_default(param)) {
                    known::insert(secret, Certainty::Certain);
                }
            }
            // A number under a name such as `password` may be a PIN.
            Secrecy::Public if matches!(param.value, Const::Int(_)) && is_unambiguous(&param.name) => {
                public::remove(&param.name);
            }
            Secrecy::Public => {
                public::insert(param);
                known::remove_guess(&text_of(param).map_or_else(|| param.value.to_string(), String::from));
                param.alternatives().for_each(known::remove_guess);
            }
        }
    }
}

/// Learns the secrets in a program's params and `args:`, and in the environment variables that it names.
pub fn learn_graph(graph: &Graph) {
    learn_declarations(&graph.params);
    for (param, value) in text_params(graph) {
        learn_param(&param.name, value);
    }
    for (name, value) in graph.rewards.iter().flat_map(text_arguments) {
        learn_param(name, value);
    }

    for name in graph.secrets() {
        let value = std::env::var(name).unwrap_or_default();
        let is_key =
            if is_secret_name(name) { is_distinct(&value) } else { looks_like_a_key(&value) && !value.contains('/') };
        if is_key {
            known::insert(value.trim(), Certainty::Certain);
        }
    }
}

/// Learns the secrets in a `name=value` that the program with these params has not accepted.
pub fn learn_override(params: &[Param], name: &str, value: &str) {
    known::learn(value);
    match params.iter().find(|param| param.name == name).map(Param::secrecy) {
        Some(Secrecy::Secret) => known::insert(value, Certainty::Certain),
        Some(Secrecy::Public) => {}
        Some(Secrecy::Undeclared) | None => learn_param(name, value),
    }
}

/// Learns the credentials within a value, and the whole value if its name suggests a secret.
pub fn learn_param(name: &str, value: &str) {
    known::learn(value);
    if is_guessed(name, value) {
        known::insert(value, if is_unambiguous(name) { Certainty::Certain } else { Certainty::Guessed });
    }
}

/// Keeps the runs of earlier versions resumable. Those mistook some alternatives of a choice, as in `param
/// token_average: "token-mean" | "seq-mean"`, for secrets, and encrypted them in the stored program.
///
/// An alternative that is still sealed in `stored_text` could not be decrypted with this key. It is learned as a
/// secret, so that `--continue` replaces it like any other, instead of finding the program changed.
pub fn learn_sealed_choices(params: &[Param], stored_text: &str) {
    for param in params {
        let Some((_, stored_type)) = stored_text.split_once(&format!("param {}:", param.name)) else { continue };
        // Every second piece between quotes is the content of a string literal.
        let stored_alternatives = stored_type.split('"').skip(1).step_by(2);
        for (alternative, stored) in param.alternatives().zip(stored_alternatives) {
            if is_sealed(stored) {
                known::insert(alternative, Certainty::Certain);
            }
        }
    }
}

/// Lists the params and arguments that [`learn_graph`] has taken for secrets because of their names.
pub fn guesses(graph: &Graph) -> Vec<Guess<'_>> {
    let mut guesses = vec![];
    let mut explained_values = vec![];
    for (param, value) in text_params(graph) {
        let is_key = |text: &str| is_guessed(&param.name, text);
        match param.secrecy() {
            Secrecy::Secret => explained_values.push(value),
            Secrecy::Undeclared if is_key(value) || written_default(param).is_some_and(is_key) => {
                guesses.push(Guess::Param(param));
                explained_values.push(value);
            }
            Secrecy::Undeclared | Secrecy::Public => {}
        }
    }

    for reward in &graph.rewards {
        for (name, value) in text_arguments(reward) {
            if is_guessed(name, value) && !explained_values.contains(&value) && !public::contains_text(value) {
                guesses.push(Guess::Argument { reward, name });
            }
        }
    }
    guesses
}

fn is_guessed(name: &str, value: &str) -> bool {
    let names_variable = !value.contains(['=', '\0']) && std::env::var_os(value).is_some();
    is_secret_value(name, value) && !names_variable && !public::contains(name, value)
}

/// The text params with their values, except those that name one of the program's environment variables.
fn text_params(graph: &Graph) -> impl Iterator<Item = (&Param, &str)> {
    let variables = graph.secrets();
    let texts = graph.params.iter().filter_map(|param| Some((param, text_of(param)?)));
    texts.filter(move |(_, value)| !variables.contains(value))
}

/// The names and values of the strings in a reward's `args:`, including nested records.
fn text_arguments(reward: &Reward) -> Vec<(&str, &str)> {
    let mut texts = vec![];
    let mut pending = Vec::from_iter(reward.options.args.iter().flatten());
    while let Some((name, value)) = pending.pop() {
        pending.extend(value.as_object().into_iter().flatten());
        texts.extend(value.as_str().map(|text| (name.as_str(), text)));
    }
    texts
}

fn text_of(param: &Param) -> Option<&str> {
    match &param.value {
        Const::Text(text) => Some(text),
        _ => None,
    }
}

/// The source text between the quotes of a param's default.
fn written_default(param: &Param) -> Option<&str> {
    let (_, rest) = param.default.as_ref()?.split_once('"')?;
    Some(rest.rsplit_once('"')?.0.trim_matches('"'))
}
