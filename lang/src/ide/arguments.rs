//! Completion inside a call: its labels, and the axes of its operand.

use crate::facts::NameKind;
use crate::graph::{AxisId, AxisSize};
use crate::reference::{self, Entry};
use crate::source::Span;

use super::Document;
use super::candidates::Candidates;
use super::complete::CompletionKind;
use super::context::Call;
use super::names::DefKind;

impl Candidates<'_> {
    /// Completes a call's labels and, for an axis parameter, the axes of its operand.
    pub fn arguments(&mut self, call: &Call) {
        let document = self.document;
        let declared = document
            .names
            .at(call.at)
            .and_then(|m| document.defined(m))
            .or_else(|| self.callable(&call.callee))
            .and_then(|at| document.function(at));

        // The callee's parameters: each label, with the text of its type and default.
        let mut params: Vec<(String, String)> = vec![];
        if let Some((_, function)) = declared {
            for param in &function.params {
                let end = param.default.as_ref().map_or(param.ty.span.hi, |d| d.span.hi);
                let rest = Span { lo: param.ty.span.lo, hi: end, ..param.ty.span };
                params.push((param.name.text.clone(), document.text(rest).to_string()));
            }
        } else {
            let entries = reference::entries().iter();
            let entry = entries.filter(|e| e.name == call.callee);
            // A name such as `log` has several entries. Prefer one that is a call.
            let entry = entry.max_by_key(|e| !e.arguments().is_empty());
            for argument in entry.map(Entry::arguments).unwrap_or_default() {
                params.push((argument.label.into(), argument.rest.into()));
            }
        }

        let current = match &call.label {
            Some(l) => params.iter().find(|(name, _)| name == l),
            None => params.get(call.index),
        };
        // The prefix matches the types `axis` and `axes`.
        let takes_axis = current.is_some_and(|(_, rest)| rest.starts_with("ax"));
        if takes_axis {
            self.operand_axes(call);
        }
        if call.label.as_deref() == Some("with") {
            let environments = document.compiled.facts.rewards.iter().filter(|r| r.turns.is_some());
            for id in environments.filter_map(|r| document.names.item(&r.name)) {
                self.push_def(id, 0);
            }
        }

        if call.allows_label {
            for (i, (label, rest)) in params.iter().enumerate() {
                // An argument before the cursor is given by its position.
                if call.given.contains(label) || i < call.index.min(params.len()) {
                    continue;
                }
                let candidate = self.push(1, CompletionKind::Label, label);
                candidate.insert = format!("{label}: ");
                candidate.detail = rest.clone();
            }
        }
    }

    /// The definition of the function with this name: in the file, imported, or in the prelude.
    fn callable(&self, name: &str) -> Option<Span> {
        let document = self.document;
        match document.names.item(name) {
            Some(id) => {
                let def = document.names.def(id);
                match def.kind {
                    DefKind::Import => document.imported(def),
                    _ => Some(def.span),
                }
            }
            None => document.prelude(name),
        }
    }

    /// Completes the axes of a call's first argument, or all axes in scope if they are unknown.
    fn operand_axes(&mut self, call: &Call) {
        let document = self.document;
        // These two functions are offered the token axes in scope, whatever their first argument is.
        let ragged_only = call.callee == "at_last" || call.callee == "index";
        let mut axes: Vec<AxisId> = vec![];
        if !ragged_only && let Some((lo, hi)) = call.first {
            let span = Span { lo, hi, ..self.replace };
            axes = match document.value(span) {
                Some(ty) => ty.axes.clone(),
                None => self.axes_within(span),
            };
        }

        let listed = call.list.as_deref().unwrap_or_default();
        if axes.is_empty() {
            let names = &document.names;
            for id in names.visible(self.replace.lo) {
                let def = names.def(id);
                let is_ragged = match document.meaning(def.span) {
                    Some(NameKind::Axis(axis)) => document.is_ragged(*axis),
                    _ => true,
                };
                let fits = def.kind == DefKind::Axis && (is_ragged || !ragged_only);
                if fits && !listed.contains(&def.name) {
                    self.push_def(id, 0);
                }
            }
            return;
        }

        for axis in axes {
            let name = document.axis_name(axis).to_string();
            if !listed.contains(&name) {
                self.push(0, CompletionKind::Axis, &name);
            }
        }
    }

    /// The axes of every name in a text that does not parse yet.
    fn axes_within(&self, span: Span) -> Vec<AxisId> {
        let document = self.document;
        let text = document.text(span);
        let is_word = |c: char| c.is_ascii_alphanumeric() || c == '_';
        let names = &document.names;
        let visible = names.visible(self.replace.lo);

        let mut axes = vec![];
        for word in text.split(|c| !is_word(c)) {
            let def = visible.iter().map(|d| names.def(*d));
            let def = def.into_iter().find(|d| d.name == word);
            match def.and_then(|d| document.meaning(d.span)) {
                Some(NameKind::Value(ty)) => axes.extend(&ty.axes),
                Some(NameKind::Rollout(r)) => axes.extend(document.rollout_axes(*r)),
                _ => {}
            }
        }
        axes.sort();
        axes.dedup();
        axes
    }
}

impl Document {
    fn is_ragged(&self, a: AxisId) -> bool {
        let axis = self.compiled.facts.axes.get(a.0 as usize);
        axis.is_none_or(|a| matches!(a.size, AxisSize::Ragged(_)))
    }
}
