//! Advice in terms of settings, for programs that the user runs without editing them.

use rlhf_lang::graph::{Const, Graph};
use rlhf_lang::source::Sources;

use crate::finding::Subject;
use crate::view::View;

/// Records in each call the settings that advice may name. The param that limits the response is found in the source
/// text of its axis: it is `limit` in `[W: ..limit]`.
pub(crate) fn name_limits(view: &mut View, graph: &Graph, sources: &Sources) {
    let has_param = |name: &str| graph.params.iter().any(|param| param.name == name);
    let system = graph.params.iter().find_map(|param| match &param.value {
        Const::Text(text) if param.name == "system" && !text.is_empty() => Some(text),
        _ => None,
    });

    for index in 0..view.calls.len() {
        let span = view.span(Subject::Limit(index));
        let source = sources.iter().find(|(file, _)| *file == span.file);
        let axis = source.and_then(|(_, source)| source.text.get(span.lo as usize..span.hi as usize));
        let limit = axis.and_then(|axis| axis.split_once("..")).map(|(_, limit)| limit.trim());

        view.calls[index].limit_param = limit.filter(|name| has_param(name)).map(String::from);
        view.calls[index].has_length_settings = has_param("skip_long");
        view.calls[index].system_setting = system.cloned();
    }
}
