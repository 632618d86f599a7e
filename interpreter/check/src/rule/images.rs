//! D326, D328 and D329: images against the calls and the models that get them.
//!
//! A *call* tokenizes a prompt, and scales its images for the call's model. A *reader* is another model that scores
//! those tokens, and so gets the images in the same size. An *engine* is an inference server.

use std::collections::BTreeMap;

use rlhf_data::Row;
use rlhf_image::ImageLayout;
use rlhf_image::tokens::is_image;
use rlhf_lang::diag::{Code, Diagnostic};
use rlhf_lang::graph::{ExprRef, Graph, Op, TextOp};
use rlhf_text::row::Scalar;

use crate::encoder::{EncodeError, Encoder, Example};
use crate::finding::{Finding, Subject};
use crate::view::{Call, TokenReader, View};

/// The images in the rows of one call.
#[derive(Default)]
pub struct ImageStats {
    /// The place of the first row with an image.
    first: Option<String>,
    /// The place of the first row with an image among those that each reader gets, by the reader's index.
    first_read: BTreeMap<usize, String>,
    /// The first row whose images cannot be tokenized.
    refused: Option<Finding>,
}

impl ImageStats {
    /// Adds the next row.
    pub fn observe(&mut self, encoder: &Encoder, view: &View, row: &Row, example: &Example) {
        if example.prompt.iter().flatten().any(|id| is_image(*id)) {
            self.first.get_or_insert_with(|| encoder.place(row));
            for (index, reader) in view.readers.iter().enumerate().filter(|(_, reader)| reader.call == encoder.index) {
                if reader.condition.iter().all(|is_read| is_read.eval(row).value != Some(Scalar::Bool(false))) {
                    self.first_read.entry(index).or_insert_with(|| encoder.place(row));
                }
            }
        }

        if let Some(EncodeError::Refused(why)) = &example.fault
            && rlhf_image::is_image_error(why)
            && self.refused.is_none()
        {
            let place = encoder.place(row);
            let message = why.message.trim_start_matches(&format!("{place}: ")).into();
            self.refused =
                Some(Finding::in_row(&place, &Diagnostic { message, ..*why.clone() }, Subject::Prompt(encoder.index)));
        }
    }

    /// The findings about the call, its engine, and the other models that read its tokens.
    pub fn findings(self, encoder: &Encoder, view: &View) -> Vec<Finding> {
        let mut findings = Vec::from_iter(self.refused);
        let Some(row) = &self.first else {
            return findings;
        };

        // These images come from inside the row's messages. An explicit `images:` is reported by `check` below.
        if encoder.call.has_engine && !encoder.call.has_images {
            findings.push(Finding::in_row(row, &rlhf_image::unsupported_by_engine(), Subject::Call(encoder.index)));
        }

        for (index, row) in self.first_read {
            let reader = &view.readers[index];
            let why = reader.tokenizer.images().and_then(|layout| match layout {
                Ok(reader_layout) => size_mismatch(reader, &reader_layout, encoder.call),
                Err(why) => Some(*why),
            });
            findings.extend(why.map(|why| Finding::in_row(&row, &why, Subject::TokenReader(index))));
        }
        findings
    }
}

/// D328 for a model that would get the images of a call in other sizes than its own.
fn size_mismatch(reader: &TokenReader, reader_layout: &ImageLayout, call: &Call) -> Option<Diagnostic> {
    if reader.reads_text {
        return None;
    }

    let source = call.tokenizer.as_ref()?;
    let call_layout = source.images()?.ok()?;
    let setting = if !reader_layout.is_compatible_with(&call_layout) {
        "image processor"
    } else if reader.tokenizer.limits_images_unlike(source)
        && reader_layout.longest_edge() != call_layout.longest_edge()
    {
        "`image_tokens:`"
    } else {
        return None;
    };

    let message =
        format!("`{}` gets images that are scaled for `{}`, whose {setting} differs", reader.model, call.model);
    let help = "give both the same image processor and `image_tokens:`, which a saved model keeps from its training; or add `prompt:` to this call, which tokenizes the prompt again";
    Some(Diagnostic::bare(Code::ImagesWithoutTower, message).help(help))
}

/// Whether a prompt comes from a `chat` with `images:`.
pub fn has_images(graph: &Graph, prompt: ExprRef) -> bool {
    graph.declares_images()
        && graph.unfolded(prompt).into_iter().any(|part| graph.expr(part).op == Op::OnText(TextOp::Images))
}

/// The findings that need no rows: an environment's images that are scaled wrongly for a reader, images sent to an
/// engine, and an image column that no call of the step or evaluation uses.
pub fn check(graph: &Graph, view: &View) -> Vec<Diagnostic> {
    let mut diagnostics = Vec::from_iter(limit_without_tower(graph, view));
    for (index, reader) in view.readers.iter().enumerate() {
        let call = &view.calls[reader.call];
        // An environment may reply with images. Those are in no row, so `ImageStats` would miss them.
        if !call.has_images
            && graph.declares_images()
            && graph.environment(call.rollout).is_some()
            && let Some(Ok(reader_layout)) = reader.tokenizer.images()
        {
            diagnostics.extend(
                size_mismatch(reader, &reader_layout, call)
                    .map(|why| why.label(view.span(Subject::TokenReader(index)), "")),
            );
        }
    }

    for (index, call) in view.calls.iter().enumerate() {
        if call.has_images && call.has_engine {
            diagnostics.push(rlhf_image::unsupported_by_engine().label(view.span(Subject::Call(index)), ""));
        }

        let shares_rows = |other: &&Call| other.scope == call.scope && other.data == call.data;
        let column = call.data.and_then(|data| view.data[data].columns.iter().find(|column| column.elem.is_image()));
        let is_seen = view
            .calls
            .iter()
            .filter(shares_rows)
            .any(|call| call.has_images || gives_images_to_environment(graph, call));
        let is_first_call = !view.calls[..index].iter().any(|earlier| shares_rows(&earlier));
        if let Some((data, column)) = call.data.zip(column)
            && !is_seen
            && is_first_call
        {
            let message = format!("`{}` does not get the images in `{}`", call.model, column.name);
            let help = format!("write `chat(…, images: {})`, or `// allow(D326)` if the text is enough", column.name);
            let error = Diagnostic::error(Code::UnseenMedia, view.span(Subject::Prompt(index)), message).help(help);
            let level = rlhf_data::unread_input_level(&view.data[data], error.level);
            diagnostics.push(Diagnostic { level, ..error });
        }
    }
    diagnostics
}

/// L002 for `image_tokens=`, if no model takes images.
fn limit_without_tower(graph: &Graph, view: &View) -> Option<Diagnostic> {
    let param = graph.params.iter().find(|param| param.name == "image_tokens" && param.overridden)?;
    let lacks_tower =
        |call: &Call| call.tokenizer.as_ref().and_then(|source| source.images()).is_some_and(|layout| layout.is_err());
    let warning = Diagnostic::warning(Code::UnusedParam, param.span, "`image_tokens=` has no effect on this run");
    (param.value.number() > Some(0.0) && view.calls.iter().all(lacks_tower))
        .then(|| warning.help("it needs a model that takes images"))
}

fn gives_images_to_environment(graph: &Graph, call: &Call) -> bool {
    graph
        .environment(call.rollout)
        .is_some_and(|env| graph.rewards[env.0 as usize].params.iter().any(|(_, elem)| elem.is_image()))
}
