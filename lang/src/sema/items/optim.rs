//! Optimizers of models.

use crate::ast::{Expr, ExprKind};
use crate::diag::{Code, Diagnostic};
use crate::graph::{Const, ExprRef, Moments, Optim, Rounding};
use crate::sema::exprs::args::{label, required};
use crate::sema::{Env, Sema};

/// The range that [`is_decay`] accepts, for messages.
const DECAY: &str = "at least 0 and below 1";

fn is_decay(v: f64) -> bool {
    (0.0..1.0).contains(&v)
}

impl Sema<'_> {
    /// Lowers `adamw(lr: 1e-5, …)`.
    pub(crate) fn optim(&mut self, expr: &Expr) -> Option<Optim> {
        let (callee, args) = self.call_parts(expr)?;
        if callee.text != "adamw" {
            return self.fail(
                Diagnostic::error(Code::UnknownName, callee.span, format!("no optimizer `{}`", callee.text))
                    .help("use `adamw`, as in `adamw(lr: 1e-5)`"),
            );
        }

        let slots = [
            required("lr"),
            label("beta1"),
            label("beta2"),
            label("betas"),
            label("eps"),
            label("weight_decay"),
            label("clip"),
            label("bits"),
            label("rounding"),
        ];
        let [lr_arg, beta1_arg, beta2_arg, betas_arg, eps_arg, weight_decay_arg, clip_arg, bits_arg, rounding_arg] =
            self.fixed_arguments(callee, args, &slots)?;
        let lr = self.learning_rate(lr_arg?)?;
        let mut env = Env::of_program();

        let mut option = |arg: Option<&Expr>, name: &str, default: f64, is_valid, range| match arg {
            Some(expr) => self.real_where(expr, &mut env, name, is_valid, range),
            None => Some(default),
        };
        let mut beta1 = option(beta1_arg, "beta1", 0.9, is_decay, DECAY)?;
        let mut beta2 = option(beta2_arg, "beta2", 0.999, is_decay, DECAY)?;
        let eps = option(eps_arg, "eps", 1e-8, |v| v > 0.0 && v <= 1.0, "above 0 and at most 1")?;
        let is_non_negative = |v: f64| v >= 0.0 && v.is_finite();
        let weight_decay = option(weight_decay_arg, "weight_decay", 0.0, is_non_negative, "at least 0")?;
        let clip = option(clip_arg, "clip", 1.0, is_non_negative, "at least 0")?;

        if let Some(expr) = betas_arg {
            let ExprKind::List(pair) = &expr.kind else {
                return self.bad_option(expr, "betas", "two numbers such as `[0.9, 0.999]`");
            };
            let [first, second] = &pair[..] else {
                return self.bad_option(expr, "betas", "two numbers such as `[0.9, 0.999]`");
            };
            beta1 = self.real_where(first, &mut env, "betas", is_decay, DECAY)?;
            beta2 = self.real_where(second, &mut env, "betas", is_decay, DECAY)?;
        }

        let rounding = match rounding_arg {
            Some(expr) => Some(self.keyword(
                expr,
                "rounding",
                [("stochastic", Rounding::Stochastic), ("nearest", Rounding::Nearest)],
            )?),
            None => None,
        };
        Some(Optim {
            lr,
            beta1,
            beta2,
            eps,
            weight_decay,
            clip_norm: (clip > 0.0).then_some(clip),
            moments: self.bits(bits_arg, [(8, Moments::Bytes), (32, Moments::Full)])?,
            rounding,
        })
    }

    fn learning_rate(&mut self, expr: &Expr) -> Option<ExprRef> {
        let lr = self.expr(expr, &mut Env::of_program())?;
        self.check_number("lr", lr, expr.span)?;

        let is_negative = match self.as_const(lr) {
            Some(Const::Float(v)) => v < 0.0,
            Some(Const::Int(v)) => v < 0,
            _ => false,
        };
        if is_negative {
            let text = self.quote(expr.span);
            return self.fail(
                Diagnostic::error(Code::BadOption, expr.span, format!("`lr` cannot be {text}"))
                    .help("it must be at least 0"),
            );
        }
        Some(lr)
    }
}
