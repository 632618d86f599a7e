//! The params whose types say that they are no secrets. They overrule a guess from a name.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{PoisonError, RwLock, RwLockReadGuard};

use rlhf_graph::{Const, Param};

use super::recognize::is_unambiguous;

/// The public params of this process, by name.
static PARAMS: RwLock<BTreeMap<String, PublicValues>> = RwLock::new(BTreeMap::new());

#[derive(Default)]
struct PublicValues {
    is_numeric: bool,
    /// The alternatives of a choice, or the values that a text has had: a sweep gives it several.
    texts: BTreeSet<String>,
}

/// Records a public param.
pub(super) fn insert(param: &Param) {
    let mut params = PARAMS.write().unwrap_or_else(PoisonError::into_inner);
    let values = params.entry(param.name.clone()).or_default();
    values.is_numeric = param.value.number().is_some();
    values.texts.extend(param.alternatives().map(String::from));
    match &param.value {
        Const::Text(text) => values.texts.extend([text.clone()]),
        Const::Bool(_) => values.texts.extend(["true", "false"].map(String::from)),
        Const::Int(_) | Const::Float(_) => {}
    }
}

/// Forgets a param, which another program, or an edit under `--watch`, declares differently.
pub(super) fn remove(name: &str) {
    PARAMS.write().unwrap_or_else(PoisonError::into_inner).remove(name);
}

/// Whether `name=value` shows the value of a public param, and so needs no masking. The value is also public under a
/// different name, unless that name always denotes a secret, as `password` does.
pub(super) fn contains(name: &str, value: &str) -> bool {
    let is_own_value = read().get(name).is_some_and(|values| values.match_start_of(value));
    // The declaration `"bearer" | "password" = "bearer"` looks like an assignment to `password`, but both are
    // alternatives of one choice.
    let is_default = read().values().any(|values| values.texts.contains(name) && values.texts.contains(value));
    is_own_value || is_default || !is_unambiguous(name) && contains_text(value)
}

/// Whether any public param has this text as a value.
pub(super) fn contains_text(text: &str) -> bool {
    read().values().any(|values| values.texts.contains(text))
}

fn read() -> RwLockReadGuard<'static, BTreeMap<String, PublicValues>> {
    PARAMS.read().unwrap_or_else(PoisonError::into_inner)
}

impl PublicValues {
    /// Whether a text is one of the values, also within a sentence or a sweep's path, as in `token-mean/seed-0`.
    fn match_start_of(&self, text: &str) -> bool {
        let first_part = text.split('/').next().unwrap_or(text).trim_end_matches([':', '.']);
        if self.is_numeric {
            return first_part.parse::<f64>().is_ok();
        }

        // Compare loosely, by whole leading words. A sweep's folder names replace special characters with `_`, and a
        // value that was found in a message is cut off at its first space.
        let normalize = |text: &str| text.replace(|c: char| !c.is_ascii_alphanumeric(), "_") + "_";
        self.texts.contains(text)
            || !first_part.is_empty()
                && self.texts.iter().any(|value| normalize(value).starts_with(&normalize(first_part)))
    }
}
