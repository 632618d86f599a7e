//! L018: hints for the texts that are treated as secrets without being declared so.

use rlhf_base::secrets::{self, Guess};
use rlhf_lang::diag::{Code, Diagnostic};
use rlhf_lang::graph::Graph;
use rlhf_lang::lint;
use rlhf_lang::source::Sources;

const THROUGH_A_PARAM: &str = "pass it in a param of type `secret` if it is one, or of type `public` to have it shown";

/// Returns a hint for each param or reward argument that looks like a secret, unless an `// allow(L018)` covers it.
pub fn check(graph: &Graph, sources: &Sources) -> Vec<Diagnostic> {
    let is_allowed = |hint: &Diagnostic| {
        hint.span().is_some_and(|span| {
            let source = sources.get(span.file);
            let (line, _) = source.line_column(span.lo);
            lint::allowed(source, line, &hint.code)
        })
    };
    secrets::guesses(graph).into_iter().map(hint).filter(|hint| !is_allowed(hint)).collect()
}

fn hint(guess: Guess) -> Diagnostic {
    let (span, subject, help) = match guess {
        Guess::Argument { reward, name } => (reward.span, format!("the argument `{name}`"), THROUGH_A_PARAM.into()),
        Guess::Param(param) => {
            let name = &param.name;
            let help = match &*param.ty {
                "text" => {
                    format!("write `param {name}: secret` if it is one, or `param {name}: public` to have it shown")
                }
                "option" => THROUGH_A_PARAM.into(),
                _ => "rename it to have it shown; a real secret belongs in a param of type `secret`".into(),
            };
            (param.span, format!("`{name}`"), help)
        }
    };

    let message = format!("{subject} looks like a secret, so its value is masked and stored encrypted");
    Diagnostic::hint(Code::GuessedSecret, span, message).help(help)
}
