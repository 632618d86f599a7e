//! Declarations of models.

use crate::ast::{self, Arg, Expr, ExprKind, Name};
use crate::diag::{Code, Diagnostic};
use crate::graph::{Base, Dtype, Init, Lora, Model, ModelId, ModelKind, Per};
use crate::source::Span;

use super::args::{label, optional, required};
use super::{Def, Env, Sema, nearest};

/// The kinds of models.
const KINDS: [&str; 3] = ["causal", "scalar", "frozen"];

/// The largest rank of an adapter.
const RANK: usize = 65_536;

/// The range of `image_tokens:`. Rounding to whole rows and columns leaves too little of fewer.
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
    pub(crate) fn model_kind(&mut self, m: &ast::Model) -> Option<Model> {
        let call = self.with_options(&m.name.text, &m.value);
        let (callee, args) = self.source_call(&call)?;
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
                let d = Diagnostic::error(Code::UnknownName, callee.span, format!("no kind of model `{other}`"));
                return self.fail(match nearest(other, KINDS.into_iter()) {
                    Some(near) => d
                        .help(format!("a similar one: `{near}`"))
                        .guess(format!("use `{near}`"), vec![(callee.span, near.into())]),
                    None => {
                        d.help("the kinds are `causal(checkpoint)`, `scalar(checkpoint, per: …)` and `frozen(model)`")
                    }
                });
            }
        };
        Some(Model { init, ..without_options(&m.name, kind) })
    }

    /// Adds a model that no item declares, such as the reward model of `score=`.
    pub(super) fn add_model(&mut self, name: &Name, kind: ModelKind) -> ModelId {
        self.graph.models.push(without_options(name, kind));
        let id = ModelId(self.graph.models.len() as u32 - 1);

        let callee = Name { text: "scalar".into(), span: name.span };
        let kind = ExprKind::Call { callee, args: vec![], axes: vec![] };
        let call = self.with_options(&name.text, &Expr { id: ast::ExprId(0), span: name.span, kind });
        self.model_options(id, &call);
        id
    }

    /// The checkpoint of a model and whether its weights are read.
    fn checkpoint(&mut self, callee: &Name, args: &[Arg]) -> Option<(String, Span, Init)> {
        let mut init = Init::Checkpoint;
        let mut at = args.iter().find(|a| a.label.is_none()).map(|a| &a.value);
        if let Some(e) = args.iter().find(|a| is_labelled(a, "init")) {
            let (random, inner) = self.source_call(&e.value)?;
            if random.text != "random" {
                let message = format!("no initialisation `{}`", random.text);
                return self.fail(
                    Diagnostic::error(Code::UnknownName, random.span, message)
                        .help("use `random(config: checkpoint)` for randomly initialised weights"),
                );
            }
            let found = self.arguments(random, inner, &[optional("config")])?;
            init = Init::Random;
            at = found[0].or(at);
        }
        let Some(at) = at else {
            let name = &callee.text;
            return self.fail(
                Diagnostic::error(Code::WrongArguments, callee.span, format!("`{name}` takes a checkpoint"))
                    .help(format!("a directory or a Hugging Face id, as in `{name}(base)`")),
            );
        };
        Some((self.text_of(at, &mut Env::of(0), "checkpoint")?, at.span, init))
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

    /// A bare word, or text.
    pub(crate) fn word(&mut self, e: &Expr, what: &str) -> Option<String> {
        match &e.kind {
            ExprKind::Name(n) if self.item(n, self.module_of(e.span)).is_none() => Some(n.clone()),
            _ => self.text_of(e, &mut Env::of(0), what),
        }
    }

    /// A model's options.
    pub(crate) fn model(&mut self, m: &ast::Model) {
        let Some((Def::Model(id), _)) = self.modules[0].names.get(&m.name.text).cloned() else {
            return;
        };
        // A duplicate name resolves to the first declaration, which is already lowered.
        if self.graph.models[id.0 as usize].span != m.name.span {
            return;
        }
        let call = self.with_options(&m.name.text, &m.value);
        self.model_options(id, &call);
    }

    fn model_options(&mut self, id: ModelId, call: &Expr) {
        let Some((callee, args)) = self.source_call(call) else {
            return;
        };
        let frozen = callee.text == "frozen";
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
            ],
        };
        let Some(found) = self.arguments(callee, args, slots) else {
            return;
        };
        if frozen
            && let Some(e) = found[0]
            && let Some(of) = self.frozen_model(e, id)
        {
            self.graph.models[id.0 as usize].kind = ModelKind::Frozen(of);
        }
        if let Some(e) = found[1] {
            self.graph.models[id.0 as usize].dtype = self.dtype(e);
        }
        if let Some(e) = found.get(2).copied().flatten() {
            self.graph.models[id.0 as usize].optim = self.optim(e);
        }
        if let Some(e) = found.get(3).copied().flatten() {
            self.graph.models[id.0 as usize].lora = self.lora(e);
        }
        let named = |name: &str| found[slots.iter().position(|slot| slot.name == name)?];
        if let Some(e) = named("f32_residual") {
            self.graph.models[id.0 as usize].f32_residual =
                self.bool_of(e, &mut Env::of(0), "f32_residual") == Some(true);
        }
        if let Some(e) = named("template") {
            self.graph.models[id.0 as usize].template =
                self.text_of(e, &mut Env::of(0), "template").filter(|path| !path.is_empty());
        }
        if let Some(e) = named("image_tokens").filter(|e| !self.is_switched_off(e)) {
            self.graph.models[id.0 as usize].image_tokens =
                self.integer(e, &mut Env::of(0), "image_tokens", IMAGE_TOKENS);
        }
        if let Some(e) = named("balance") {
            let is_weight = |v: f64| v >= 0.0 && v.is_finite();
            self.graph.models[id.0 as usize].balance =
                self.real_where(e, &mut Env::of(0), "balance", is_weight, "0 or more");
        }
    }

    /// `{rank: 16, alpha: 32, targets: ["q_proj", "v_proj"]}`
    fn lora(&mut self, e: &Expr) -> Option<Lora> {
        let ExprKind::Record(args) = &e.kind else {
            return self.bad_option(e, "lora", "a record such as `{rank: 16, alpha: 32}`");
        };
        let callee = Name { text: "lora".into(), span: e.span };
        let slots = [label("rank"), label("alpha"), label("targets"), label("bits"), label("tokens")];
        let found = self.arguments(&callee, args, &slots)?;
        let mut env = Env::of(0);
        let Some(rank) = found[0] else {
            return self.fail(
                Diagnostic::error(Code::WrongArguments, e.span, "`lora` needs `rank:`")
                    .help("as in `lora: {rank: 16, alpha: 32}`"),
            );
        };
        if self.is_switched_off(rank) {
            found
                .into_iter()
                .flatten()
                .for_each(|option| self.skip_option(option, "there is no adapter; add `lora=16`"));
            return None;
        }
        let rank = self.integer(rank, &mut env, "rank", (1, RANK))?;
        let alpha = match found[1] {
            Some(a) => self.real_where(a, &mut env, "alpha", |v| v > 0.0 && v.is_finite(), "above 0")?,
            None => rank as f64,
        };
        let targets = match found[2] {
            Some(t) => self.texts_of(t, &mut env, "targets")?,
            None => vec![],
        };
        let base = self.bits(found[3], [(4, Base::Nf4), (16, Base::Full)])?;
        let tokens = match found[4] {
            Some(tokens) => self.texts_of(tokens, &mut env, "tokens")?,
            None => vec![],
        };
        Some(Lora { rank, alpha, targets, base, tokens })
    }

    fn frozen_model(&mut self, e: &Expr, id: ModelId) -> Option<ModelId> {
        let mut env = Env::of(0);
        let super::Val::Model(of) = self.val(e, &mut env)? else {
            let text = self.quote(e.span);
            return self.fail(Diagnostic::error(
                Code::WrongModel,
                e.span,
                format!("`frozen` takes a model, and {text} is not one"),
            ));
        };
        if of == id {
            let text = self.quote(e.span);
            return self.fail(Diagnostic::error(Code::Cycle, e.span, format!("{text} is frozen from itself")));
        }
        if matches!(self.graph.model(of).kind, ModelKind::Frozen(_)) {
            let text = self.quote(e.span);
            return self.fail(
                Diagnostic::error(Code::WrongModel, e.span, format!("{text} is frozen already"))
                    .help("freeze the model that it was frozen from"),
            );
        }
        self.used.insert(('m', of.0 as usize));
        Some(of)
    }

    fn dtype(&mut self, e: &Expr) -> Option<Dtype> {
        let word = self.word(e, "dtype")?;
        match word.as_str() {
            "f32" => Some(Dtype::F32),
            "bf16" => Some(Dtype::Bf16),
            _ => self.fail(
                Diagnostic::error(Code::BadOption, e.span, format!("no dtype `{word}`")).help("use `f32` or `bf16`"),
            ),
        }
    }
}
