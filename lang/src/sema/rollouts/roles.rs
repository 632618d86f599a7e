//! A model per role of an agent: `generate({ planner: a, worker: b }, with: team(…))`.
//!
//! The node of such a call still has one `model`, called its *primary* model. It is the first declared among the models
//! of the roles, or among the updated ones if there are any.

use std::collections::BTreeMap;

use crate::ast::{Expr, ExprKind};
use crate::diag::{Code, Diagnostic};
use crate::graph::{ModelId, Node, NodeKind, Sampling, With};
use crate::sema::{Env, Sema};
use crate::source::Span;

const EXAMPLE: &str = "as in `generate({ planner: a, worker: b }, with: team(question))`";

impl Sema<'_> {
    /// Lowers the first argument of `generate` to its primary model and, if it is a record, the model of each role.
    pub(super) fn samplers(&mut self, expr: &Expr, env: &mut Env) -> Option<(ModelId, BTreeMap<String, ModelId>)> {
        let mut roles = BTreeMap::new();
        let ExprKind::Record(fields) = &expr.kind else {
            return Some((self.sampler(expr, env)?, roles));
        };

        for field in fields {
            let Some(role) = field.label.as_ref().filter(|role| !roles.contains_key(&role.text)) else {
                return self.fail(
                    Diagnostic::error(Code::WrongArguments, field.value.span, "this model needs a role of its own")
                        .help(EXAMPLE),
                );
            };
            roles.insert(role.text.clone(), self.sampler(&field.value, env)?);
        }

        match roles.values().min() {
            Some(first) => Some((*first, roles)),
            None => {
                self.fail(Diagnostic::error(Code::WrongArguments, expr.span, "`generate` has no model").help(EXAMPLE))
            }
        }
    }

    /// Gives a call's agent the models of its roles, if it has any.
    pub(super) fn assign_roles(
        &mut self,
        roles: BTreeMap<String, ModelId>,
        with: Option<&mut With>,
        sampling: &Sampling,
        at: Span,
    ) -> Option<()> {
        if roles.is_empty() {
            return Some(());
        }

        let Some(with) = with.filter(|with| self.graph.rewards[with.env.0 as usize].options.agent.is_some()) else {
            return self
                .fail(Diagnostic::error(Code::WrongModel, at, "only an agent has a model per role").help(EXAMPLE));
        };
        let agent = &self.graph.rewards[with.env.0 as usize];
        if let Some(role) = agent.options.roles.iter().find(|role| !roles.contains_key(*role)) {
            let error = Diagnostic::error(
                Code::WrongArguments,
                at,
                format!("`{}` trains the role {role:?}, which has no model here", agent.name),
            );
            return self.fail(error.help("add it, or remove it from `roles:`"));
        }
        if sampling.replay_routing {
            let error = Diagnostic::error(Code::BadOption, at, "the routing of several models cannot be replayed");
            return self.fail(error.help("leave out `replay_routing:`"));
        }

        with.roles = roles;
        Some(())
    }

    fn sampler(&mut self, expr: &Expr, env: &mut Env) -> Option<ModelId> {
        let model = self.model_argument(expr, "generate", env)?;
        self.check_lm_head(model, "generate", expr.span)?;
        Some(model)
    }
}

/// Makes a model that the step updates the primary one of each call with roles, since `stale:` is ignored if the
/// primary model never changes.
pub(crate) fn prefer_trained(nodes: &mut [Node]) {
    let updated_models = Vec::from_iter(nodes.iter().filter_map(|node| node.kind.changes()));
    for node in nodes {
        if let NodeKind::Generate { model, with: Some(with), .. } = &mut node.kind {
            *model = with
                .roles
                .values()
                .copied()
                .filter(|candidate| updated_models.contains(candidate))
                .min()
                .unwrap_or(*model);
        }
    }
}
