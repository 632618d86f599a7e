//! Declarations of models.

use crate::ast::{self, Arg, Expr, ExprKind, Name};
use crate::diag::{Code, Diagnostic};
use crate::graph::{Base, Dtype, Init, Lora, Model, ModelId, ModelKind, Per};
use crate::sema::exprs::args::{label, optional, required};
use crate::sema::{Def, Env, PROGRAM, Sema, UsedItem, Val};
use crate::source::Span;
use crate::spelling::nearest;

/// The kinds of models.
const KINDS: [&str; 3] = ["causal", "scalar", "frozen"];

/// The largest rank of an adapter.
const MAX_LORA_RANK: usize = 65_536;

/// The range of `image_tokens:`. Below the minimum, rounding to whole rows and columns of patches loses too much.
const IMAGE_TOKENS: (usize, usize) = (16, 1 << 20);

fn is_labelled(arg: &Arg, name: &str) -> bool {
    arg.label.as_ref().is_some_and(|l| l.text == name)
}

fn without_options(name: &Name, kind: ModelKind) -> Model {
    Model {
        name: name.text.clone(),
        kind,
        dtype: None,
        optim: None,
        lora: None,
        balance: None,
        f32_residual: false,
        init: Init::Checkpoint,
        span: name.span,
        template: None,
        stored_template: None,
        image_tokens: None,
    }
}

impl Sema<'_> {
    /// Lowers the kind of a model; its options are read by [`Sema::model`] once all models are declared.
    pub(crate) fn model_kind(&mut self, item: &ast::Model) -> Option<Model> {
        let call = self.model_call(item);
        let (callee, args) = self.call_parts(&call)?;
        let (kind, init) = match callee.text.as_str() {
            "causal" => {
                let (checkpoint, span, init) = self.checkpoint(callee, args)?;
                (ModelKind::Causal { checkpoint, span }, init)
            }
            "scalar" => {
                let (checkpoint, span, init) = self.checkpoint(callee, args)?;
                let per = self.per(callee, args)?;
                let kind = ModelKind::Scalar { checkpoint, per, span };
                (kind, init)
            }
            // Resolved later, once the other model is declared.
            "frozen" => (ModelKind::Frozen(ModelId(u32::MAX)), Init::Checkpoint),
            other => {
                let error = Diagnostic::error(Code::UnknownName, callee.span, format!("no kind of model `{other}`"));
                return self.fail(match nearest(other, KINDS.into_iter()) {
                    Some(similar) => error
                        .help(format!("a similar one: `{similar}`"))
                        .guess(format!("use `{similar}`"), vec![(callee.span, similar.into())]),
                    None => error
                        .help("the kinds are `causal(checkpoint)`, `scalar(checkpoint, per: …)` and `frozen(model)`"),
                });
            }
        };
        Some(Model { init, ..without_options(&item.name, kind) })
    }

    /// Adds a model that no item declares, such as the reward model of `score=`.
    pub(crate) fn add_model(&mut self, name: &Name, kind: ModelKind) -> ModelId {
        self.graph.models.push(without_options(name, kind));
        let id = ModelId(self.graph.models.len() as u32 - 1);

        // Options from the command line are applied to a syntax tree, so an empty call `scalar()` stands in for the
        // declaration.
        let callee = Name { text: "scalar".into(), span: name.span };
        let kind = ExprKind::Call { callee, args: vec![], axes: vec![] };
        let call = self.with_options(&name.text, &Expr { id: ast::ExprId(0), span: name.span, kind });
        self.model_options(id, &call);
        id
    }

    /// The checkpoint of a model and whether its weights are read.
    fn checkpoint(&mut self, callee: &Name, args: &[Arg]) -> Option<(String, Span, Init)> {
        let mut init = Init::Checkpoint;
        let mut checkpoint_arg = args.iter().find(|a| a.label.is_none()).map(|a| &a.value);
        if let Some(init_arg) = args.iter().find(|a| is_labelled(a, "init")) {
            let (random, init_args) = self.call_parts(&init_arg.value)?;
            if random.text != "random" {
                let message = format!("no initialisation `{}`", random.text);
                return self.fail(
                    Diagnostic::error(Code::UnknownName, random.span, message)
                        .help("use `random(config: checkpoint)` for randomly initialised weights"),
                );
            }
            let [config_arg] = self.fixed_arguments(random, init_args, &[optional("config")])?;
            init = Init::Random;
            checkpoint_arg = config_arg.or(checkpoint_arg);
        }

        let Some(checkpoint_arg) = checkpoint_arg else {
            let name = &callee.text;
            return self.fail(
                Diagnostic::error(Code::WrongArguments, callee.span, format!("`{name}` takes a checkpoint"))
                    .help(format!("a directory or a Hugging Face id, as in `{name}(base)`")),
            );
        };
        Some((self.text_of(checkpoint_arg, &mut Env::of_program(), "checkpoint")?, checkpoint_arg.span, init))
    }

    /// `per: token` or `per: response`
    fn per(&mut self, callee: &Name, args: &[Arg]) -> Option<Per> {
        let Some(arg) = args.iter().find(|a| is_labelled(a, "per")) else {
            return self.fail(
                Diagnostic::error(Code::WrongArguments, callee.span, "`scalar` needs `per:`").help(
                    "use `per: token` for a critic (read by `value`), or `per: response` for a reward model (read by `score`)",
                ),
            );
        };
        self.keyword(&arg.value, "per", [("token", Per::Token), ("response", Per::Response)])
    }

    /// Evaluates an option that may be written as a bare word, as in `dtype: bf16`, or as a constant text.
    pub(crate) fn word(&mut self, expr: &Expr, what: &str) -> Option<String> {
        match &expr.kind {
            ExprKind::Name(n) if self.modules.item(n, self.modules.module_of(expr.span)).is_none() => Some(n.clone()),
            _ => self.text_of(expr, &mut Env::of_program(), what),
        }
    }

    /// Lowers a model's options.
    pub(crate) fn model(&mut self, item: &ast::Model) {
        let Some((Def::Model(id), _)) = self.modules[PROGRAM].names.get(&item.name.text).cloned() else {
            return;
        };
        // A duplicate name resolves to the first declaration, which is already lowered.
        if self.graph.models[id.0 as usize].span != item.name.span {
            return;
        }

        let call = self.model_call(item);
        self.model_options(id, &call);
    }

    fn model_options(&mut self, id: ModelId, call: &Expr) {
        let Some((callee, args)) = self.call_parts(call) else {
            return;
        };
        let is_frozen = callee.text == "frozen";
        let slots: &[_] = match callee.text.as_str() {
            "frozen" => &[required("model"), label("dtype")],
            // `checkpoint`, `init` and `per` are read with the model's kind.
            "scalar" => &[
                optional("checkpoint"),
                label("dtype"),
                label("optim"),
                label("lora"),
                label("init"),
                label("per"),
                label("balance"),
                label("f32_residual"),
                label("template"),
                label("image_tokens"),
            ],
            _ => &[
                optional("checkpoint"),
                label("dtype"),
                label("optim"),
                label("lora"),
                label("init"),
                label("balance"),
                label("f32_residual"),
                label("template"),
                label("image_tokens"),
                // Its URL is empty, or the model would be served.
                label("engine"),
            ],
        };
        let Some(matched) = self.arguments(callee, args, slots) else {
            return;
        };
        let option = |name: &str| matched[slots.iter().position(|slot| slot.name == name)?];

        if is_frozen
            && let Some(expr) = option("model")
            && let Some(of) = self.frozen_model(expr, id)
        {
            self.graph.models[id.0 as usize].kind = ModelKind::Frozen(of);
        }
        if let Some(expr) = option("dtype") {
            self.graph.models[id.0 as usize].dtype = self.dtype(expr);
        }
        if let Some(expr) = option("optim") {
            self.graph.models[id.0 as usize].optim = self.optim(expr);
        }
        if let Some(expr) = option("lora") {
            self.graph.models[id.0 as usize].lora = self.lora(expr);
        }

        if let Some(expr) = option("f32_residual") {
            self.graph.models[id.0 as usize].f32_residual =
                self.bool_of(expr, &mut Env::of_program(), "f32_residual") == Some(true);
        }
        if let Some(expr) = option("template") {
            self.graph.models[id.0 as usize].template =
                self.text_of(expr, &mut Env::of_program(), "template").filter(|path| !path.is_empty());
        }
        if let Some(expr) = option("image_tokens").filter(|expr| !self.is_switched_off(expr)) {
            self.graph.models[id.0 as usize].image_tokens =
                self.integer(expr, &mut Env::of_program(), "image_tokens", IMAGE_TOKENS);
        }
        if let Some(expr) = option("balance") {
            let is_weight = |v: f64| v >= 0.0 && v.is_finite();
            self.graph.models[id.0 as usize].balance =
                self.real_where(expr, &mut Env::of_program(), "balance", is_weight, "0 or more");
        }
    }

    /// Lowers `{rank: 16, alpha: 32, targets: ["q_proj", "v_proj"]}`.
    fn lora(&mut self, expr: &Expr) -> Option<Lora> {
        let ExprKind::Record(args) = &expr.kind else {
            return self.bad_option(expr, "lora", "a record such as `{rank: 16, alpha: 32}`");
        };
        let callee = Name { text: "lora".into(), span: expr.span };
        let slots = [label("rank"), label("alpha"), label("targets"), label("bits"), label("tokens")];
        let options = self.fixed_arguments(&callee, args, &slots)?;
        let [rank_arg, alpha_arg, targets_arg, bits_arg, tokens_arg] = options;

        let mut env = Env::of_program();
        let Some(rank) = rank_arg else {
            return self.fail(
                Diagnostic::error(Code::WrongArguments, expr.span, "`lora` needs `rank:`")
                    .help("as in `lora: {rank: 16, alpha: 32}`"),
            );
        };
        if self.is_switched_off(rank) {
            for option in options.into_iter().flatten() {
                self.skip_option(option, "there is no adapter; add `lora=16`");
            }
            return None;
        }

        let rank = self.integer(rank, &mut env, "rank", (1, MAX_LORA_RANK))?;
        let alpha = match alpha_arg {
            Some(value) => self.real_where(value, &mut env, "alpha", |v| v > 0.0 && v.is_finite(), "above 0")?,
            None => rank as f64,
        };
        let targets = match targets_arg {
            Some(list) => self.texts_of(list, &mut env, "targets")?,
            None => vec![],
        };
        let base = self.bits(bits_arg, [(4, Base::Nf4), (16, Base::Full)])?;
        let tokens = match tokens_arg {
            Some(tokens) => self.texts_of(tokens, &mut env, "tokens")?,
            None => vec![],
        };
        Some(Lora { rank, alpha, targets, base, tokens })
    }

    /// Resolves the argument of `frozen(…)` in the declaration of model `id`.
    fn frozen_model(&mut self, expr: &Expr, id: ModelId) -> Option<ModelId> {
        let mut env = Env::of_program();
        let val = self.val(expr, &mut env)?;
        let Val::Model(origin) = self.unless_served(val, expr.span)? else {
            let text = self.quote(expr.span);
            return self.fail(Diagnostic::error(
                Code::WrongModel,
                expr.span,
                format!("`frozen` takes a model, and {text} is not one"),
            ));
        };

        if origin == id {
            let text = self.quote(expr.span);
            return self.fail(Diagnostic::error(Code::Cycle, expr.span, format!("{text} is frozen from itself")));
        }
        if matches!(self.graph.model(origin).kind, ModelKind::Frozen(_)) {
            let text = self.quote(expr.span);
            return self.fail(
                Diagnostic::error(Code::WrongModel, expr.span, format!("{text} is frozen already"))
                    .help("freeze the model that it was frozen from"),
            );
        }

        self.used.insert(UsedItem::Model(origin.0 as usize));
        Some(origin)
    }

    pub(crate) fn dtype(&mut self, expr: &Expr) -> Option<Dtype> {
        let word = self.word(expr, "dtype")?;
        match word.as_str() {
            "f32" => Some(Dtype::F32),
            "bf16" => Some(Dtype::Bf16),
            _ => self.fail(
                Diagnostic::error(Code::BadOption, expr.span, format!("no dtype `{word}`")).help("use `f32` or `bf16`"),
            ),
        }
    }
}
