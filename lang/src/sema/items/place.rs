//! `place`: the plan in the program's text. None of its settings changes results.

use crate::ast::{self, Arg, Expr, ExprKind, Name};
use crate::diag::{Code, Diagnostic};
use crate::graph::{Cluster, Placed, Setting, WrittenPlan};
use crate::sema::exprs::args::{MAX_ROWS, label, required};
use crate::sema::{Env, Sema};
use crate::source::Span;
use crate::spelling::nearest;

/// The maximum number of devices in a cluster or a range.
const MAX_DEVICES: usize = 1_000_000;

/// The type of a setting's value.
#[derive(Clone, Copy, PartialEq)]
enum SettingType {
    Int,
    Bool,
    Word(&'static [&'static str]),
}

/// The settings of a placed call.
const SETTINGS: [(&str, SettingType); 11] = [
    ("dp", SettingType::Int),
    ("tp", SettingType::Int),
    ("pp", SettingType::Int),
    ("ep", SettingType::Int),
    ("cp", SettingType::Int),
    ("sp", SettingType::Bool),
    ("zero", SettingType::Int),
    ("micro", SettingType::Int),
    ("decode", SettingType::Int),
    ("recompute", SettingType::Bool),
    ("offload", SettingType::Word(&["host", "optimizer", "none"])),
];

/// Settings that change results, and where each belongs.
const RESULT_SETTINGS: [(&str, &str); 20] = [
    ("temperature", "`generate(…)`"),
    ("top_p", "`generate(…)`"),
    ("min_p", "`generate(…)`"),
    ("top_k", "`generate(…)`"),
    ("min_tokens", "`generate(…)`"),
    ("stop", "`generate(…)`"),
    ("stale", "`generate(…)`"),
    ("replay_routing", "`generate(…)`"),
    ("minibatch", "`train …`"),
    ("epochs", "`train …`"),
    ("shuffle", "`train …`"),
    ("batch", "`step over …`"),
    ("iterations", "`step over …`"),
    ("dtype", "`model …`"),
    ("lora", "`model …`"),
    ("balance", "`model …`"),
    ("f32_residual", "`model …`"),
    ("lr", "`adamw(…)`"),
    ("rounding", "`adamw(…)`"),
    ("seed", "`rlhf run --seed`"),
];

impl Sema<'_> {
    pub(crate) fn plan(&mut self, place: &ast::Place, span: Span) -> Option<WrittenPlan> {
        let cluster = self.cluster(&place.cluster)?;
        let mut calls: Vec<Placed> = vec![];
        for call in &place.calls {
            let Some(placed) = self.placed_call(call) else {
                continue;
            };
            if let Some(first) = calls.iter().find(|c| c.name == placed.name) {
                let first = first.name_span;
                let line = self.line(first);
                self.report(
                    Diagnostic::error(
                        Code::DuplicateName,
                        placed.name_span,
                        format!("`{}` is already placed on line {line}", placed.name),
                    )
                    .label(first, "placed here"),
                );
                continue;
            }

            calls.push(placed);
        }
        Some(WrittenPlan { program: place.program.text.clone(), cluster, calls, span })
    }

    fn cluster(&mut self, expr: &Expr) -> Option<Cluster> {
        let (callee, args) = self.call_parts(expr)?;
        if callee.text != "cluster" {
            return self.fail(
                Diagnostic::error(
                    Code::UnknownName,
                    callee.span,
                    format!("a plan is on a `cluster`, not on `{}`", callee.text),
                )
                .help("as in `on cluster(nodes: 1, gpus: 8, device: \"h100-80g\")`"),
            );
        }

        let slots = [label("nodes"), label("gpus"), label("device")];
        let [nodes_arg, gpus_arg, device_arg] = self.fixed_arguments(callee, args, &slots)?;
        let mut env = Env::of_program();
        let nodes = match nodes_arg {
            Some(n) => self.integer(n, &mut env, "nodes", (1, MAX_DEVICES))?,
            None => 1,
        };
        let gpus = match gpus_arg {
            Some(n) => self.integer(n, &mut env, "gpus", (1, MAX_DEVICES))?,
            None => 1,
        };
        let device = match device_arg {
            Some(name) => self.text_of(name, &mut env, "device")?,
            None => "cpu".into(),
        };
        Some(Cluster { nodes, gpus, device, span: expr.span })
    }

    fn placed_call(&mut self, call: &ast::PlaceCall) -> Option<Placed> {
        let (callee, args) = self.call_parts(&call.devices)?;
        if callee.text != "gpus" {
            return self.fail(
                Diagnostic::error(
                    Code::UnknownName,
                    callee.span,
                    format!("a call is placed on `gpus`, not on `{}`", callee.text),
                )
                .help("as in `on gpus(0, 8)`: the first device, and one past the last"),
            );
        }

        let [from_arg, to_arg] = self.fixed_arguments(callee, args, &[required("from"), required("to")])?;
        let mut env = Env::of_program();
        let lo = self.integer(from_arg?, &mut env, "from", (0, MAX_DEVICES))?;
        let hi = self.integer(to_arg?, &mut env, "to", (0, MAX_DEVICES))?;
        if hi <= lo {
            return self.fail(
                Diagnostic::error(Code::BadOption, call.devices.span, format!("`gpus({lo}, {hi})` is an empty range"))
                    .help("the second number is one past the last device"),
            );
        }

        let name = if call.train { format!("train {}", call.name.text) } else { call.name.text.clone() };
        let mut placed = Placed {
            name,
            name_span: call.name.span,
            lo,
            hi,
            devices: call.devices.span,
            dp: 1,
            tp: 1,
            pp: 1,
            settings: vec![],
            spans: vec![],
            span: call.span,
        };

        for option in &call.options {
            self.setting(option, &mut placed)?;
        }
        if !placed.spans.iter().any(|(n, _)| n == "dp") {
            // The remaining devices are used for data parallelism.
            placed.dp = ((hi - lo) / placed.tp.saturating_mul(placed.pp).max(1)).max(1);
        }
        Some(placed)
    }

    fn setting(&mut self, option: &Arg, placed: &mut Placed) -> Option<()> {
        let Some(name) = &option.label else {
            let text = self.quote(option.value.span);
            return self.fail(
                Diagnostic::error(Code::WrongArguments, option.value.span, format!("{text} has no name"))
                    .help("as in `{ dp: 4, tp: 2 }`"),
            );
        };
        let Some((_, ty)) = SETTINGS.iter().find(|(n, _)| *n == name.text) else {
            return self.unknown_setting(name);
        };
        if placed.spans.iter().any(|(n, _)| *n == name.text) {
            return self.fail(Diagnostic::error(
                Code::WrongArguments,
                name.span,
                format!("`{}` is given twice", name.text),
            ));
        }

        let mut env = Env::of_program();
        let e = &option.value;
        // The ZeRO stage may be 0; the other numbers are counts.
        let lowest = if name.text == "zero" { 0 } else { 1 };
        let value = match ty {
            SettingType::Int => Setting::Int(self.integer(e, &mut env, &name.text, (lowest, MAX_ROWS))?),
            SettingType::Bool => Setting::Bool(self.bool_of(e, &mut env, &name.text)?),
            SettingType::Word(words) => {
                let word = match &e.kind {
                    ExprKind::Bool(false) => "none".to_string(),
                    _ => self.word(e, &name.text)?,
                };
                if !words.contains(&word.as_str()) {
                    return self.fail(
                        Diagnostic::error(Code::BadOption, e.span, format!("`{}` cannot be `{word}`", name.text))
                            .help(format!("it is one of `{}`", words.join("`, `"))),
                    );
                }
                Setting::Word(word)
            }
        };

        placed.spans.push((name.text.clone(), e.span));
        match (name.text.as_str(), &value) {
            ("dp", Setting::Int(n)) => placed.dp = *n,
            ("tp", Setting::Int(n)) => placed.tp = *n,
            ("pp", Setting::Int(n)) => placed.pp = *n,
            ("zero", Setting::Int(n)) if *n > 3 => {
                return self.fail(
                    Diagnostic::error(Code::BadOption, e.span, format!("`zero` cannot be {n}"))
                        .help("0 shards nothing, 1 the optimizer, 2 also gradients, 3 also weights"),
                );
            }
            _ => placed.settings.push((name.text.clone(), value)),
        }
        Some(())
    }

    /// P215 for a setting that would change results; E016 for an unknown one.
    fn unknown_setting<T>(&mut self, name: &Name) -> Option<T> {
        if let Some((_, proper_place)) = RESULT_SETTINGS.iter().find(|(n, _)| *n == name.text) {
            return self.fail(
                Diagnostic::error(
                    Code::ScheduleChangesMath,
                    name.span,
                    format!("`{}` changes results, so it belongs in {proper_place}, not in `place`", name.text),
                )
                .help("a plan only sets devices and sharding; it never changes the results"),
            );
        }

        let known = SETTINGS.iter().map(|(n, _)| *n);
        let error =
            Diagnostic::error(Code::WrongArguments, name.span, format!("a plan has no setting `{}`", name.text));
        self.fail(match nearest(&name.text, known.clone()) {
            Some(similar) => error
                .help(format!("a similar one: `{similar}`"))
                .guess(format!("use `{similar}`"), vec![(name.span, similar.into())]),
            None => {
                let list: Vec<&str> = known.collect();
                error.help(format!("the settings are `{}`", list.join("`, `")))
            }
        })
    }
}
