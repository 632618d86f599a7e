//! The rewrites. Each picks a place at random, and gives `None` where the language does not allow it.
//!
//! The pages that the comments name are in `docs/language/`.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use rlhf_lang::facts::NameKind;
use rlhf_lang::graph::{Builtin, Elem};
use rlhf_lang::ide::Document;
use rlhf_lang::source::Span;
use rlhf_lang::syntax::ast::{Expr, ExprKind, File, ItemKind, StmtKind};

use super::settings::params;
use super::sites::{calls, expressions, operands, parts, statements};
use super::{Run, choose};
use crate::mutate::Random;

type Rewrite = fn(&Original, &mut Random) -> Option<Run>;

/// Each rewrite with its name and its weight, which is higher for those with more places.
pub const REWRITES: &[(&str, usize, Rewrite)] = &[
    ("bind", 6, Original::bind),
    ("inline", 2, Original::inline),
    ("rename a local", 2, Original::rename_local),
    ("rename a param", 2, Original::rename_param),
    ("extract a function", 4, Original::extract_function),
    ("qualify a column", 1, Original::qualify_column),
    ("reorder items", 2, Original::reorder_items),
    ("reorder bindings", 2, Original::reorder_bindings),
    ("move to a folder", 1, Original::move_to_folder),
];

/// New names. Most mean something in other programs, so a rule that goes by a name would react to them.
const NAMES: &[&str] =
    &["fresh", "clip", "delta", "low", "high", "kl", "ref", "adv", "ratio", "prompt", "my_prompt", "r", "right"];

/// A run that compiles.
pub struct Original {
    pub run: Run,
    pub document: Document,
}

impl Original {
    /// `f(x)` becomes `name = x` and `f(name)`.
    fn bind(&self, random: &mut Random) -> Option<Run> {
        let expr = self.choose_value(random)?;
        let statement = statements(self.file()).into_iter().rfind(|statement| statement.span.contains(expr.span))?;
        // An axis that the statement introduces does not exist above it.
        let mut definitions = parts(expr).into_iter().filter_map(|part| self.document.definition(part.span.lo));
        if definitions.any(|at| statement.span.contains(at) && !expr.span.contains(at)) {
            return None;
        }

        if self.is_below_allow(statement.span) {
            return None;
        }

        let name = self.unused_name(random)?;
        let binding = format!("{name} = {}\n  ", self.one_line(expr));
        Some(self.edited(vec![(Span { hi: statement.span.lo, ..statement.span }, binding), (expr.span, name.into())]))
    }

    /// `name = x` and `f(name)` become `f((x))`.
    fn inline(&self, random: &mut Random) -> Option<Run> {
        let statement = choose(statements(self.file()), random)?;
        let StmtKind::Bind { name, value } = &statement.kind else { return None };
        let mut uses = self.document.references(name.span.lo);
        uses.retain(|span| *span != name.span);

        // Outside `train`, a verb needs a name of its own (verbs.md).
        if self.calls_verb(value) && !self.is_in_train(statement.span) {
            return None;
        }
        // A reward is external, so a second call is another computation, and it is not allowed in `train` (E025).
        if self.calls_reward(value) && (uses.len() != 1 || self.is_in_train(uses[0])) {
            return None;
        }
        // Responses are selected above `train` (values.md).
        let is_rollout = matches!(self.meaning(name.span), Some(NameKind::Rollout(_)));
        if is_rollout && uses.iter().any(|span| self.is_in_train(*span)) {
            return None;
        }
        // Each call of `uniform` draws its own numbers, and an axis is introduced once (values.md).
        let has_bracket =
            matches!(&value.kind, ExprKind::Call { axes, .. } | ExprKind::Member { axes, .. } if !axes.is_empty());
        if uses.len() != 1 && (calls(value, "uniform") || has_bracket) {
            return None;
        }
        // An axis exists from its bracket on.
        if let ExprKind::Call { axes, .. } | ExprKind::Member { axes, .. } = &value.kind {
            let mut mentions = axes.iter().flat_map(|axis| self.document.references(axis.name.span.lo));
            if mentions.any(|span| (statement.span.hi..uses[0].lo).contains(&span.lo)) {
                return None;
            }
        }

        let copies = uses.into_iter().map(|span| (span, format!("({})", self.text(value.span))));
        Some(self.edited(copies.chain([(statement.span, String::new())]).collect()))
    }

    /// Renames a binding, an axis or a function's parameter.
    fn rename_local(&self, random: &mut Random) -> Option<Run> {
        let local = choose(expressions(self.file()).into_iter().filter(|expr| self.is_local(expr)), random)?;
        Some(self.edited(self.document.rename(local.span.lo, self.unused_name(random)?).ok()?))
    }

    /// Renames a param, and its override.
    fn rename_param(&self, random: &mut Random) -> Option<Run> {
        let old = &choose(params(self.file()), random)?.name;
        let new = self.unused_name(random)?;
        // A param with the name of a setting, or of a task's param, changes that one's default (tasks.md).
        let mut shared = self.document.compiled().libraries.iter().flat_map(params);
        if shared.any(|param| param.name.text == old.text || param.name.text == new) {
            return None;
        }

        let mut run = self.edited(self.document.rename(old.span.lo, new).ok()?);
        for (name, _) in run.overrides.iter_mut().filter(|(name, _)| *name == old.text) {
            *name = new.into();
        }
        Some(run)
    }

    /// `x + y` becomes `extracted(x, y)`.
    fn extract_function(&self, random: &mut Random) -> Option<Run> {
        // A function is pure, and cannot call a verb (values.md).
        let expr = self.choose_value(random).filter(|expr| !self.calls_verb(expr))?;
        // An axis that a function introduces is local to it.
        if calls(expr, "reward_parts") || self.is_below_allow(expr.span) {
            return None;
        }

        // A function sees the items of its file, so it need not take them as arguments.
        let mut inputs = self.inputs(expr);
        inputs.retain(|input| !self.is_param_or_import(input) || random.below(2) == 0);

        let mut parameters = vec![];
        let mut arguments = vec![];
        let mut body = self.one_line(expr);
        for (index, input) in inputs.into_iter().enumerate().rev() {
            parameters.insert(0, format!("x{index}: {}", self.type_of(input)?));
            arguments.insert(0, self.text(input.span));
            let start = (input.span.lo - expr.span.lo) as usize;
            body.replace_range(start..start + input.span.range().len(), &format!("x{index}"));
        }

        let mut run = self.edited(vec![(expr.span, format!("extracted({})", arguments.join(", ")))]);
        run.text += &format!("\nfn extracted({}) = {body}\n", parameters.join(", "));
        Some(run)
    }

    /// `question` becomes `sums.question`.
    fn qualify_column(&self, random: &mut Random) -> Option<Run> {
        let columns = expressions(self.file()).into_iter().filter_map(|expr| Some((expr.span, self.dataset_of(expr)?)));
        let (span, dataset) = choose(columns, random)?;
        let qualified = (span, format!("{dataset}.{}", self.text(span)));

        // An import goes with its last use.
        let import = match self.document.references(span.lo)[..] {
            [first, _] if matches!(self.item_at(first)?, ItemKind::Use(_)) => {
                let has_comma = self.run.text[first.hi as usize..].starts_with(',');
                Some((Span { hi: first.hi + u32::from(has_comma), ..first }, String::new()))
            }
            _ => None,
        };
        // With the user's own rows, the import is what declares a further column.
        let has_own_rows = self.run.overrides.iter().any(|(name, _)| name == "prompts");
        if import.is_some() && has_own_rows && self.text(span) != "prompt" {
            return None;
        }
        Some(self.edited(import.into_iter().chain([qualified]).collect()))
    }

    /// Swaps two items with their comments: any order is allowed (programs.md).
    fn reorder_items(&self, random: &mut Random) -> Option<Run> {
        let header = self.run.text.split_inclusive('\n').take_while(|line| line.starts_with("//!"));
        let mut ends = vec![header.map(str::len).sum()];
        for item in &self.file().items {
            let end = item.span.hi as usize;
            ends.push(end + self.run.text[end..].find('\n')? + 1);
        }

        let spans = ends.windows(2).map(|pair| Span::new(self.file().id, pair[0], pair[1]));
        let first = choose(spans.clone(), random)?;
        let second = choose(spans.filter(|span| *span != first), random)?;
        Some(self.edited(vec![(first, self.text(second).into()), (second, self.text(first).into())]))
    }

    /// Swaps two neighbouring bindings, if the second reads nothing that the first defines.
    fn reorder_bindings(&self, random: &mut Random) -> Option<Run> {
        let statements = statements(self.file());
        let [first, second] = choose(statements.windows(2), random)? else { return None };
        let (StmtKind::Bind { value: earlier, .. }, StmtKind::Bind { value: later, .. }) = (&first.kind, &second.kind)
        else {
            return None;
        };

        let between = self.run.text.get(first.span.hi as usize..second.span.lo as usize)?;
        let mut definitions = parts(later).into_iter().filter_map(|part| self.document.definition(part.span.lo));
        let is_dependent = definitions.any(|at| first.span.contains(at));
        // Random numbers are drawn in the order of the text, and a bracket may reuse an axis of the line above.
        let has_bracket = |value: &Expr| matches!(&value.kind, ExprKind::Call { axes, .. } | ExprKind::Member { axes, .. } if !axes.is_empty());
        let is_ordered = [earlier, later].into_iter().any(|value| calls(value, "uniform") || has_bracket(value));
        if !between.trim().is_empty() || is_dependent || is_ordered || self.is_below_allow(first.span) {
            return None;
        }
        Some(
            self.edited(vec![(first.span, self.text(second.span).into()), (second.span, self.text(first.span).into())]),
        )
    }

    fn move_to_folder(&self, random: &mut Random) -> Option<Run> {
        let folder = choose([".", "..", "/srv/my runs", "algorithms", "std", "std.old", "task.sums"], random)?;
        Some(Run { path: format!("{folder}/{}", self.run.path), ..self.run.clone() })
    }

    /// Picks a type, then an expression of that type, so that the one prompt is not lost among a hundred numbers.
    fn choose_value(&self, random: &mut Random) -> Option<&Expr> {
        let typed = expressions(self.file()).into_iter().filter_map(|expr| Some((self.type_of(expr)?, expr)));
        // Axes and models are no values.
        let mut values = Vec::from_iter(typed.filter(|(ty, _)| !["axis", "axes", "model"].contains(&&**ty)));
        // `append` takes a rollout by the name of its call (`rlhf doc append`).
        for statement in
            statements(self.file()).iter().filter(|statement| matches!(statement.kind, StmtKind::Next { .. }))
        {
            values.retain(|(ty, expr)| ty != "rollout" || !statement.span.contains(expr.span));
        }

        let wanted = choose(BTreeSet::from_iter(values.iter().map(|(ty, _)| ty)), random)?;
        let takes_any = random.below(2) == 0;
        choose(values.iter().filter(|(ty, _)| takes_any || ty == wanted), random).map(|(_, expr)| *expr)
    }

    /// The type of a parameter that takes the expression. Records, datasets and words such as `token` have none.
    fn type_of(&self, expr: &Expr) -> Option<String> {
        if let Some((_, ty)) = self.document.compiled().facts.values.iter().find(|(span, _)| *span == expr.span) {
            let elem = match ty.elem {
                elem if elem.is_json() => Elem::Json,
                Elem::ImageList => Elem::Image,
                elem => elem,
            };
            return Some(format!("{}[..]", elem.name()));
        }

        let ty = match (&expr.kind, self.meaning(expr.span)) {
            (_, Some(NameKind::Axis(_))) => "axis",
            (_, Some(NameKind::Axes(_))) => "axes",
            (_, Some(NameKind::Model(_))) => "model",
            (_, Some(NameKind::Rollout(_))) => "rollout",
            (_, Some(NameKind::Prompt)) => "prompt",
            // The compiler records no type for these two.
            (ExprKind::Name(name), _) if name.ends_with("prompt") => "prompt",
            (ExprKind::Call { callee, .. }, _) if callee.text == "chat" => "prompt",
            _ => return None,
        };
        Some(ty.into())
    }

    /// The names and qualified columns that an expression reads, in the order of the text.
    fn inputs<'e>(&self, expr: &'e Expr) -> Vec<&'e Expr> {
        match &expr.kind {
            ExprKind::Name(_) if self.is_local(expr) || self.type_of(expr).is_some() => vec![expr],
            ExprKind::Member { base, .. } if self.type_of(base).is_none() => vec![expr],
            _ => operands(expr).into_iter().flat_map(|operand| self.inputs(operand)).collect(),
        }
    }

    /// The dataset of the enclosing block, if the expression names one of its columns.
    fn dataset_of(&self, expr: &Expr) -> Option<&str> {
        let ExprKind::Name(name) = &expr.kind else { return None };
        let datasets = match self.item_at(expr.span)? {
            ItemKind::Step(step) => Vec::from_iter(step.batches.iter().map(|batch| &batch.over)),
            ItemKind::Eval(eval) => vec![&eval.over],
            _ => return None,
        };

        let dataset = datasets.into_iter().find(|dataset| {
            let Some(NameKind::Data(id)) = self.meaning(dataset.span) else { return false };
            let data = &self.document.compiled().facts.data[id.0 as usize];
            data.pool.is_none() && data.columns.iter().any(|column| column.name == *name)
        })?;
        // A local, a param or a function may have the name of a task's column.
        let definition = self.document.definition(expr.span.lo)?;
        let files = self.document.compiled().libraries.iter().chain([self.file()]);
        let item = files.flat_map(|file| &file.items).find(|item| item.span.contains(definition))?;
        matches!(item.kind, ItemKind::Data(_)).then_some(&dataset.text)
    }

    /// Whether the line above has an `allow`, which covers only the line directly below it.
    fn is_below_allow(&self, span: Span) -> bool {
        self.run.text[..span.lo as usize].lines().nth_back(1).is_none_or(|line| line.contains("allow("))
    }

    fn calls_verb(&self, expr: &Expr) -> bool {
        use Builtin::{Answer, Generate, Latest, Pass, Split};
        parts(expr).iter().any(|part| {
            matches!(&part.kind, ExprKind::Call { callee, .. }
                if self.meaning(callee.span) == Some(&NameKind::Builtin)
                    && matches!(Builtin::named(&callee.text), Some(Generate | Answer | Split | Latest | Pass(_))))
        })
    }

    fn calls_reward(&self, expr: &Expr) -> bool {
        calls(expr, "score") || self.document.compiled().facts.rewards.iter().any(|reward| calls(expr, &reward.name))
    }

    fn is_in_train(&self, span: Span) -> bool {
        statements(self.file())
            .iter()
            .any(|outer| matches!(outer.kind, StmtKind::Train { .. }) && outer.span.contains(span))
    }

    fn is_local(&self, expr: &Expr) -> bool {
        let is_in_same_item =
            |at| self.file().items.iter().any(|item| item.span.contains(at) && item.span.contains(expr.span));
        matches!(expr.kind, ExprKind::Name(_)) && self.document.definition(expr.span.lo).is_some_and(is_in_same_item)
    }

    fn is_param_or_import(&self, expr: &Expr) -> bool {
        let mut names = self.file().items.iter().flat_map(|item| match &item.kind {
            ItemKind::Param(param) => std::slice::from_ref(&param.name),
            ItemKind::Use(import) => &import.names,
            _ => &[],
        });
        !self.is_local(expr) && names.any(|name| name.text == self.text(expr.span))
    }

    fn unused_name(&self, random: &mut Random) -> Option<&'static str> {
        let code = self.run.text.lines().filter(|line| !line.starts_with("//"));
        let words = Vec::from_iter(code.flat_map(|line| line.split(|c: char| !c.is_alphanumeric() && c != '_')));
        choose(NAMES.iter().copied().filter(|name| !words.contains(name)), random)
    }

    fn meaning(&self, span: Span) -> Option<&NameKind> {
        self.document.compiled().facts.names.iter().find(|name| name.span == span).map(|name| &name.kind)
    }

    fn item_at(&self, span: Span) -> Option<&ItemKind> {
        self.file().items.iter().find(|item| item.span.contains(span)).map(|item| &item.kind)
    }

    fn file(&self) -> &File {
        &self.document.compiled().file
    }

    fn text(&self, span: Span) -> &str {
        &self.run.text[span.range()]
    }

    fn one_line(&self, expr: &Expr) -> String {
        self.text(expr.span).replace('\n', " ")
    }

    fn edited(&self, mut edits: Vec<(Span, String)>) -> Run {
        let mut run = self.run.clone();
        edits.sort_by_key(|(span, _)| Reverse(*span));
        for (span, new) in edits {
            run.text.replace_range(span.range(), &new);
        }
        run
    }
}
