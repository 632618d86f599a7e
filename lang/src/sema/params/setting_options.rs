//! The options that settings feed without a word in the program: `model_options()` of `std.settings` for each trained
//! model, and `sampling_options()` for each `generate` on a prompt of the task.

use crate::ast::{self, Arg, Expr, ExprKind, ItemKind, Name};
use crate::diag::{Code, Diagnostic};
use crate::graph::Const;
use crate::ide::Names;
use crate::sema::names::tree::mentions;
use crate::sema::{Env, PROGRAM, Sema, Val};
use crate::source::Span;

use super::options::{add_missing, labelled};

const MODEL_OPTIONS: &str = "model_options";
const SAMPLING_OPTIONS: &str = "sampling_options";

impl Sema<'_> {
    /// Whether `std.settings` has implicit options. A stored run may have a copy without them, and must keep its models.
    pub(super) fn has_implicit_options(&self) -> bool {
        !self.option_record(SAMPLING_OPTIONS).is_empty()
    }

    /// The call that defines a model, with the options of the settings and of the command line.
    pub(crate) fn model_call(&mut self, model: &ast::Model) -> Expr {
        let mut call = model.value.clone();
        let trained = self.trained_models();
        if let ExprKind::Call { args, .. } = &mut call.kind
            && trained.iter().any(|(other, _)| other.name.span == model.name.span)
            && self.has_implicit_options()
        {
            // A program that gives an option to one trained model has decided which models get it.
            let is_written = |label: &Name| trained.iter().any(|(_, args)| labelled(args, &label.text).is_some());
            let mut options = self.option_record(MODEL_OPTIONS).to_vec();
            options.retain(|option| {
                !option.label.as_ref().is_some_and(|label| is_written(label) || self.hides_model_setting(&label.text))
            });
            add_missing(args, options);
        }
        self.with_options(&model.name.text, &call)
    }

    /// The options for `generate` whose settings differ from their defaults in `std.settings`.
    pub(crate) fn sampling_options(&mut self) -> Vec<Arg> {
        let mut options = self.option_record(SAMPLING_OPTIONS).to_vec();
        options.retain(|option| match &option.value.kind {
            ExprKind::Name(name) if self.hides_sampling_setting(name) => false,
            ExprKind::Name(name) => self.text_setting(name).as_deref() != self.library_default(name),
            _ => true,
        });
        options
    }

    /// Whether the name of a sampling setting means something else here, as `top_k` may in a distillation loss.
    pub(super) fn hides_sampling_setting(&self, name: &str) -> bool {
        if !self.option_record(SAMPLING_OPTIONS).iter().any(|option| mentions(&option.value, name)) {
            return false;
        }

        let is_imported_from_task = self.modules[PROGRAM].file.items.iter().any(|item| match &item.kind {
            ItemKind::Use(import) => {
                self.names_task(import) && import.names.iter().any(|imported| imported.text == name)
            }
            _ => false,
        });
        let mut modules = self.task.iter().map(|task| task.module).chain([PROGRAM]);
        is_imported_from_task || modules.any(|module| !self.reads_of_own_param(module, name).is_empty())
    }

    /// Lowers `has_adapter()`. If the trained models differ in that, the setting `lora` decides.
    pub(crate) fn has_adapter(&mut self, span: Span, callee: &Name, args: &[Arg]) -> Option<Val> {
        self.fixed_arguments(callee, args, &[])?;
        let models = self.trained_models().into_iter().map(|(model, _)| model);
        let (adapted, whole): (Vec<_>, Vec<_>) = models.partition(|model| self.adapter_rank(model) > Some(0.0));

        let has_adapter = match (adapted.first(), whole.first()) {
            (Some(_), None) => true,
            (None, Some(_)) => false,
            _ => self.setting_value("lora")?.number() > Some(0.0),
        };
        if let ([adapted, ..], [whole, ..], false) = (&adapted[..], &whole[..], has_adapter) {
            let name = &adapted.name.text;
            let at = self.override_of(&format!("{name}.lora.rank")).map_or(adapted.name.span, |given| given.span);
            let message = format!(
                "the adapter of `{name}` gets the default rate for all weights, since `{}` has no adapter",
                whole.name.text
            );
            let help = "`lora=` gives each trained model an adapter and its rate; or choose the rate with `lr=`";
            self.report(Diagnostic::warning(Code::AmbiguousInput, at, message).help(help));
        }
        Some(Val::Expr(self.constant(&Const::Bool(has_adapter), span)))
    }

    /// The `rank:` in a model's `lora:`.
    fn adapter_rank(&mut self, model: &ast::Model) -> Option<f64> {
        let ExprKind::Call { args, .. } = self.model_call(model).kind else { return None };
        let ExprKind::Record(fields) = &args[labelled(&args, "lora")?].value.kind else { return None };
        self.constant_of(&fields[labelled(fields, "rank")?].value, &mut Env::of_program(), "rank")?.number()
    }

    /// The program's models with an optimizer, each with the arguments that it is given there.
    fn trained_models(&mut self) -> Vec<(ast::Model, Vec<Arg>)> {
        let mut models = vec![];
        for item in &self.modules[PROGRAM].file.clone().items {
            let ItemKind::Model(model) = &item.kind else { continue };
            let ExprKind::Call { mut args, .. } = model.value.kind.clone() else { continue };
            self.spread_records(&mut args);
            if labelled(&args, "optim").is_some() {
                models.push((model.clone(), args));
            }
        }
        models
    }

    /// Whether the program applies a model's setting by itself, or means something else by its name. A default that
    /// depends on it, such as that of `lr`, does neither.
    fn hides_model_setting(&self, name: &str) -> bool {
        let type_in =
            |module: usize| self.modules.declaration(module, name).map(|(param, _)| self.quote(param.ty.span));
        let has_own_type = type_in(PROGRAM) != self.modules.settings.and_then(type_in);
        let params = self.modules[PROGRAM].file.items.iter().filter(|item| matches!(item.kind, ItemKind::Param(_)));
        let is_in_default = |span: Span| params.clone().any(|param| param.span.contains(span));
        self.reads_of_own_param(PROGRAM, name).into_iter().any(|span| has_own_type || !is_in_default(span))
    }

    /// The places at which a module reads a param that it declares.
    pub(crate) fn reads_of_own_param(&self, module: usize, name: &str) -> Vec<Span> {
        let Some((param, _)) = self.modules.declaration(module, name) else { return vec![] };
        let file = &self.modules[module].file;
        let names = Names::of(file, &self.sources.get(file.id).text);
        let mentions = names.item(name).into_iter().flat_map(|def| names.mentions_of(def));
        mentions.map(|mention| mention.span).filter(|span| *span != param.name.span).collect()
    }

    /// The fields of `fn name() = { … }` in `std.settings`.
    fn option_record(&self, name: &str) -> &[Arg] {
        let mut items = self.modules.settings.iter().flat_map(|module| &self.modules[*module].file.items);
        let value = items.find_map(|item| match &item.kind {
            ItemKind::Fn(function) if function.name.text == name => Some(&function.value.kind),
            _ => None,
        });
        if let Some(ExprKind::Record(fields)) = value { fields } else { &[] }
    }
}
