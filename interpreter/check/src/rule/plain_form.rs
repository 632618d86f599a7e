//! L002 for `form=plain` on rows of messages, which go through the chat template all the same.

use rlhf_data::Row;
use rlhf_lang::diag::{Code, Diagnostic};
use rlhf_lang::graph::{Data, Graph, Param, TextPrompts};
use rlhf_text::PLAIN_TEXT;

/// Counts of the prompts that `form=plain` was meant for.
#[derive(Default)]
pub struct PlainForm {
    prompts: usize,
    plain_prompts: usize,
}

impl PlainForm {
    /// Adds the next rows of a dataset.
    pub fn observe(&mut self, data: &Data, rows: &[Row]) {
        let column = data.columns.iter().find(|column| column.name == "prompt");
        let Some(column) = column.filter(|_| data.options.trl == Some(TextPrompts::Plain)) else { return };

        for prompt in rows.iter().filter_map(|row| row.object.get(&column.source)) {
            self.prompts += 1;
            self.plain_prompts += usize::from(prompt.is_string() || prompt["role"] == PLAIN_TEXT);
        }
    }

    pub fn finding(&self, graph: &Graph) -> Option<Diagnostic> {
        let param = given_form(graph).filter(|_| self.prompts > 0 && self.plain_prompts == 0)?;
        let message = "`form=plain` has no effect on the rows that were read";
        let help = "it needs prompts that are text; these are messages, which always go through the chat template";
        Some(Diagnostic::warning(Code::UnusedParam, param.span, message).help(help))
    }
}

/// The param `form`, if the run sets it.
pub fn given_form(graph: &Graph) -> Option<&Param> {
    graph.params.iter().find(|param| param.name == "form" && param.overridden)
}
