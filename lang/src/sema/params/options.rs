//! Options that an item gets from elsewhere: from a shared record, or from the command line, as in `policy.optim.eps=1e-6`.
//!
//! They are inserted into a copy of the item's syntax tree, so they are checked like the options written there.
//!
//! A *shared record* is a function without parameters whose value is a record, such as `fn tuning() = { dtype: bf16 }`.
//! Passing its name to an item, as in `causal(base, tuning)`, passes each field as an option.

use crate::ast::{self, Arg, Expr, ExprId, ExprKind, Name};
use crate::diag::{Code, Diagnostic};
use crate::graph::{DATA_SOURCE, DataFormat};
use crate::overrides::Override;
use crate::sema::task::measure::MEASURE;
use crate::sema::{Def, PROGRAM, Sema};
use crate::spelling::nearest;

/// The options of data sources. Any other name after a dataset's is a column.
const DATA_OPTIONS: [&str; 3] = ["split", "config", "trl"];

/// The optional columns from which a dataset with `trl:` adds to its prompt.
const PROMPT_PARTS: [&str; 3] = ["system", "input", "history"];

/// The maximum number of names in the path of an option.
const MAX_PATH_LENGTH: usize = 8;

impl Sema<'_> {
    /// The call that defines an item, with shared records spread into it and the run's options set.
    pub(crate) fn with_options(&mut self, item: &str, call: &Expr) -> Expr {
        let mut call = call.clone();
        if let ExprKind::Call { args, .. } = &mut call.kind {
            self.spread_records(args);
        }
        for name in self.option_overrides(item) {
            self.set_option(&name, &mut call);
        }
        call
    }

    /// A dataset with the run's options, and with its columns mapped as in `prompts.prompt=question`.
    pub(crate) fn data_with_options(&mut self, declared: &ast::Data) -> ast::Data {
        let mut data = declared.clone();
        data.name.text = self.override_name(&declared.name.text).into();
        data.columns = self.columns_of_training(declared).unwrap_or(data.columns);

        // A file that the command line gives for an evaluation inherits the column mappings of the training data. Its own
        // mappings are applied afterwards, so they win.
        let is_replaced = self.replacement(&data.name.text).is_some();
        let is_trained_on =
            self.written_step().is_some_and(|step| step.batches.iter().any(|batch| batch.over.text == data.name.text));
        if is_replaced
            && !is_trained_on
            && let Some(training) = self.training_rows_name()
        {
            for name in self.option_overrides(&training) {
                self.map_column(&name, &mut data);
            }
        }

        for name in self.option_overrides(&data.name.text) {
            let is_column = self.map_column(&name, &mut data).is_some();
            if !is_column {
                self.set_option(&name, &mut data.source);
            }
        }
        data
    }

    /// Applies the override `DATA.COLUMN=NAME`. An undeclared column is added, since `trl:` or a reward may read it.
    /// Returns `None` if the override is not a column of this dataset, as with `DATA.split=test`.
    fn map_column(&mut self, name: &str, data: &mut ast::Data) -> Option<()> {
        let (item, column) = name.split_once('.')?;
        let span = self.override_of(name)?.span;

        if data.columns.iter().all(|declared| declared.name.text != column) {
            let is_workbook = matches!(&data.source.kind, ExprKind::Call { callee, .. } if callee.text == "xlsx");
            let is_option = DATA_OPTIONS.contains(&column) || (is_workbook && column == "sheet");
            if is_option || data.is_pool() {
                return None;
            }

            let declared = Vec::from_iter(data.columns.iter().map(|column| column.name.text.as_str()));
            let is_called = |name: &str| {
                name != MEASURE || self.override_of(name).is_some() || self.modules.item(name, PROGRAM).is_some()
            };
            let has_reward = self
                .replaceable_sources()
                .iter()
                .any(|source| source.keyword == "reward" && is_called(&source.name.text));
            let is_typo = nearest(column, declared.iter().copied().chain(DATA_OPTIONS)).is_some();
            let has_trl_option =
                matches!(&data.source.kind, ExprKind::Call { args, .. } if labelled(args, "trl").is_some());
            let is_prompt_part = has_trl_option && PROMPT_PARTS.contains(&column);
            if !is_prompt_part && column != DATA_SOURCE && (is_typo || !has_reward) {
                let is_inherited_mapping = item != data.name.text;
                if is_inherited_mapping {
                    return None;
                }
                let others = if has_reward { ", and those that the function of `score=` names" } else { "" };
                let help = format!("its columns are {}{others}", declared.join(", "));
                self.report(
                    Diagnostic::error(Code::UnknownParam, span, format!("`{item}` has no column `{column}`"))
                        .help(help),
                );
            }

            let is_csv = self.replacement(&data.name.text).and_then(DataFormat::of_file) == Some(DataFormat::Csv);
            let ty =
                ast::Type { span, kind: ast::TypeKind::Name(if is_csv { "text" } else { "json" }.into()), axes: None };
            data.columns.push(ast::Column { name: Name { text: column.into(), span }, ty, from: None });
        }

        let mapped = data.columns.iter_mut().find(|declared| declared.name.text == column)?;
        mapped.name.span = span;
        mapped.from = Some((self.override_value(name)?.into(), span));
        self.record_override(&Name { text: name.into(), span }, "option", "The column's name in the data.".into());
        Some(())
    }

    /// The fields of `fn name() = { … }`.
    pub(crate) fn shared_record(&mut self, name: &str, module: usize) -> Option<Vec<Arg>> {
        let Def::Fn { module, item } = self.modules.item(name, module)? else { return None };
        let function = self.modules.function(module, item).filter(|f| f.params.is_empty() && f.bindings.is_empty())?;
        let ExprKind::Record(fields) = &function.value.kind else { return None };
        self.inlining.seen.insert((module, item));
        Some(fields.clone())
    }

    /// Skips an option of a disabled feature, such as `alpha` without LoRA. If its value names a setting, that setting
    /// is still evaluated, so that `--help` lists it. If the option came from the command line, L002 says that it has
    /// no effect.
    pub(crate) fn skip_option(&mut self, option: &Expr, help: &str) {
        if let ExprKind::Name(name) = &option.kind {
            self.shared_param(name);
        }
        if let Some(given) = self.overrides.iter().find(|given| given.span.contains(option.span)) {
            let message = format!("`{}=` has no effect on this run", given.name);
            self.report(Diagnostic::warning(Code::UnusedParam, option.span, message).help(help));
        }
    }

    /// Replaces each argument that names a shared record by the record's fields. Explicit arguments take precedence.
    pub(super) fn spread_records(&mut self, args: &mut Vec<Arg>) {
        let mut shared = vec![];
        args.retain(|arg| {
            let Arg { label: None, value: Expr { kind: ExprKind::Name(name), span, .. } } = arg else { return true };
            let module = self.modules.module_of(*span);
            let Some(fields) = self.shared_record(name, module) else { return true };
            self.record_callee(&Name { text: name.clone(), span: *span }, module);
            shared.extend(fields);
            false
        });
        add_missing(args, shared);
    }

    /// The names of the overrides that begin with `ITEM.`. They are sorted, so their order on the command line does not
    /// matter.
    pub(crate) fn option_overrides(&self, item: &str) -> Vec<String> {
        let of_item = self.overrides.iter().filter(|given| given.item() == item).map(|given| given.name.clone());
        let mut names = Vec::from_iter(of_item.filter(|name| (2..=MAX_PATH_LENGTH).contains(&name.split('.').count())));
        names.sort();
        names
    }

    /// Applies an override such as `policy.optim.eps=1e-6` to `call`, creating the records along its path.
    fn set_option(&mut self, name: &str, call: &mut Expr) -> Option<()> {
        let given = self.override_of(name)?;
        let value = option_value(given);
        let span = given.name_span();
        self.record_override(&Name { text: name.into(), span }, "option", "An option of an item.".into());

        let mut target = call;
        for (outer, label) in name.split('.').zip(name.split('.').skip(1)) {
            let declared = target.span;
            let (ExprKind::Call { args, .. } | ExprKind::Record(args)) = &mut target.kind else {
                let diagnostic = Diagnostic::error(
                    Code::UnknownParam,
                    span,
                    format!("`{outer}` has no options, so `{name}` cannot be set"),
                );
                return self.fail(diagnostic.label(declared, "its value").help(format!("set `{outer}` as a whole")));
            };
            let position = labelled(args, label).unwrap_or_else(|| {
                let empty = Expr { id: ExprId(0), span, kind: ExprKind::Record(vec![]) };
                args.push(Arg { label: Some(Name { text: label.into(), span }), value: empty });
                args.len() - 1
            });
            target = &mut args[position].value;
        }
        *target = value;
        Some(())
    }
}

/// Parses an override's value as a literal, list, record, range or call. Anything else is text, so text needs no quotes.
fn option_value(given: &Override) -> Expr {
    // Padding in place of `name=` makes the parsed spans point into the whole assignment.
    let span = given.value_span();
    let (parsed, errors) = crate::syntax::parse_expression(span.file, &(" ".repeat(span.lo as usize) + &given.value));
    let is_text = match parsed.kind {
        ExprKind::Name(_) | ExprKind::Member { .. } | ExprKind::Binary { .. } => true,
        _ => !errors.is_empty(),
    };
    if is_text { Expr { id: ExprId(0), span, kind: ExprKind::Text(given.value.clone()) } } else { parsed }
}

/// The position of the argument with this label.
pub(crate) fn labelled(args: &[Arg], label: &str) -> Option<usize> {
    args.iter().position(|arg| arg.label.as_ref().is_some_and(|name| name.text == label))
}

/// Appends the options whose labels `args` does not have.
pub(crate) fn add_missing(args: &mut Vec<Arg>, options: Vec<Arg>) {
    for option in options {
        if option.label.as_ref().is_none_or(|label| labelled(args, &label.text).is_none()) {
            args.push(option);
        }
    }
}
