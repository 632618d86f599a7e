//! Advice in terms of settings, for programs that the user runs without editing them.

use rlhf_lang::diag::Diagnostic;
use rlhf_lang::graph::Graph;
use rlhf_lang::source::Sources;

use crate::finding::Subject;
use crate::view::View;

/// The option for prompts without a chat template, as help texts name it.
pub(crate) const PLAIN_FORM: &str = "`trl: plain` (in shipped programs, `form=plain`)";

/// Options that help texts quote, each with the setting of `std.settings` that stands for it.
const SETTINGS: [(&str, &str); 5] = [
    ("`template:`", "`template=FILE`"),
    ("`image_tokens:`", "`image_tokens=`"),
    ("`iterations:`", "`steps=`"),
    ("`chat(…, enable_thinking: false)`", "`thinking=false`"),
    (PLAIN_FORM, "`form=plain`"),
];

/// Rewrites a help text to name command-line settings in place of options: `iterations:` becomes `steps=`. This suits
/// shipped programs, which have a setting for each of these options.
pub fn advise_settings(diagnostic: &mut Diagnostic) {
    if let Some(help) = &mut diagnostic.help {
        for (option, setting) in SETTINGS {
            *help = help.replace(option, setting);
        }
    }
}

/// Records in each call the settings that advice may name. The param that limits the response is found in the source
/// text of its axis: it is `limit` in `[W: ..limit]`.
pub(crate) fn name_limits(view: &mut View, graph: &Graph, sources: &Sources) {
    let has_param = |name: &str| graph.params.iter().any(|param| param.name == name);
    for index in 0..view.calls.len() {
        let span = view.span(Subject::Limit(index));
        let source = sources.iter().find(|(file, _)| *file == span.file);
        let axis = source.and_then(|(_, source)| source.text.get(span.lo as usize..span.hi as usize));
        let limit = axis.and_then(|axis| axis.split_once("..")).map(|(_, limit)| limit.trim());

        view.calls[index].limit_param = limit.filter(|name| has_param(name)).map(String::from);
        view.calls[index].has_length_settings = has_param("skip_long");
    }
}
