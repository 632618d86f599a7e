//! Finds the standard errors in a metric. Functions are inlined in a graph, so even `standard_error` is known only by its form.
//!
//! A product has an error as a factor if a variance and the count of its rows have opposite exponents, as in `sqrt(var / n)`,
//! `1.96 * std / sqrt(n - 1)` and `mean * sqrt(n) / std`.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use rlhf_graph::{AxisId, Binary, Elem, Expr, ExprRef, Graph, Metric, Op, Reduce, Unary};
use rlhf_plan::job::STANDARD_ERROR;

/// A `power` of the standard error of the mean of `sample` along `rows`.
pub(super) struct StandardError {
    pub sample: ExprRef,
    pub rows: AxisId,
    pub power: f64,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum SampleStatistic {
    Variance(ExprRef, AxisId),
    Count(AxisId),
}

/// The exponent of each statistic in a product. Other factors are left out.
type Exponents = BTreeMap<SampleStatistic, f64>;

/// The products in one metric.
pub(super) struct Formulas<'a> {
    graph: &'a Graph,
    metric: &'a Metric,
    products: HashMap<ExprRef, Exponents>,
    /// The products in which a variance meets its count.
    pub errors: BTreeMap<ExprRef, StandardError>,
    /// The formulas that are no errors, though a part is, such as `var / n * (n - 1)`.
    cancelled: BTreeSet<ExprRef>,
}

impl<'a> Formulas<'a> {
    pub fn of(graph: &'a Graph, metric: &'a Metric) -> Formulas<'a> {
        let mut formulas =
            Formulas { graph, metric, products: HashMap::new(), errors: BTreeMap::new(), cancelled: BTreeSet::new() };
        for id in graph.unfolded(metric.expr) {
            formulas.exponents(id);
        }
        formulas
    }

    /// The errors, and the formulas that cancel them, operands first.
    pub fn to_correct(&self) -> BTreeSet<ExprRef> {
        let cancelled = self.cancelled.iter().filter(|_| !self.errors.is_empty());
        self.errors.keys().chain(cancelled).copied().collect()
    }

    /// The operands from which a formula has its variances and counts.
    pub fn statistical_parts(&self, id: ExprRef) -> BTreeSet<ExprRef> {
        let Expr { op, args, .. } = self.graph.expr(id);
        let operands = match op {
            Op::Binary(Binary::Add | Binary::Sub) if self.cancelled.contains(&id) => args.clone(),
            _ => Vec::from_iter(self.factors(id).into_iter().map(|(factor, _)| factor)),
        };
        operands.into_iter().filter(|operand| !self.products[operand].is_empty()).collect()
    }

    /// Whether the metric looks like a margin beyond its errors: by its name, by the root of a count, or by a spread over a root
    /// or a constant.
    pub fn has_unknown_margin(&self, rows: AxisId) -> bool {
        let reduces_rows = |id, wanted| match &self.resolved(id).op {
            Op::Reduce { op, axes, .. } | Op::Keyed { op, axes, .. } => {
                *op == wanted && axes.iter().any(|axis| self.graph.origin(*axis) == rows)
            }
            _ => false,
        };
        let has_count = |root| self.unexplained_parts(root).into_iter().any(|id| reduces_rows(id, Reduce::Count));
        let is_spread = |id| {
            matches!(Vec::from_iter(self.products[&id].keys())[..], [SampleStatistic::Variance(..)])
                || reduces_rows(id, Reduce::Std)
        };
        let is_root = |id| matches!(self.resolved(id).op, Op::Unary(Unary::Sqrt));

        let is_margin = |id| match self.factors(id)[..] {
            [(base, power)] if power.abs() == 0.5 => has_count(base),
            [(spread, _), (divisor, -1.0)] => {
                is_spread(spread) && (is_root(divisor) || self.constant(divisor).is_some())
            }
            _ => false,
        };
        let has_name = self.errors.is_empty() && self.metric.name.contains(STANDARD_ERROR);
        has_name || self.unexplained_parts(self.metric.expr).into_iter().any(is_margin)
    }

    /// The expressions within `root`, outside the products that were recognised.
    fn unexplained_parts(&self, root: ExprRef) -> BTreeSet<ExprRef> {
        let mut parts = BTreeSet::new();
        let mut pending = vec![root];
        while let Some(id) = pending.pop() {
            let is_explained = self.errors.contains_key(&id) || self.cancelled.contains(&id);
            if !is_explained && parts.insert(id) {
                pending.extend(self.graph.expr(id).args.iter().copied().chain(self.graph.definition(id)));
            }
        }
        parts
    }

    /// The exponents of an expression. It is classified if two of its factors have any.
    fn exponents(&mut self, id: ExprRef) -> Exponents {
        if let Some(known) = self.products.get(&id) {
            return known.clone();
        }

        let mut exponents = self.statistics(id).unwrap_or_default();
        let mut statistical_factors = 0;
        for (factor, power) in self.factors(id) {
            let of_factor = self.exponents(factor);
            statistical_factors += usize::from(!of_factor.is_empty());
            for (statistic, exponent) in of_factor {
                *exponents.entry(statistic).or_default() += power * exponent;
            }
        }
        exponents.retain(|_, exponent| *exponent != 0.0);

        match Vec::from_iter(exponents.clone())[..] {
            _ if self.adds_to_own_variance(id) => {
                self.cancelled.insert(id);
            }
            _ if statistical_factors < 2 => {}
            [(SampleStatistic::Variance(sample, rows), exponent), count]
                if count == (SampleStatistic::Count(rows), -exponent) =>
            {
                self.errors.insert(id, StandardError { sample, rows, power: 2.0 * exponent });
            }
            [] | [(SampleStatistic::Variance(..), _)] => {
                self.cancelled.insert(id);
            }
            _ => {}
        }
        self.products.insert(id, exponents.clone());
        exponents
    }

    /// Whether a variance and a multiple of it are added or subtracted, as in `var - var / n`.
    fn adds_to_own_variance(&mut self, id: ExprRef) -> bool {
        let Expr { op: Op::Binary(Binary::Add | Binary::Sub), args, .. } = self.graph.expr(id) else { return false };
        let mut terms = [self.exponents(args[0]), self.exponents(args[1])];
        terms.sort_by_key(Exponents::len);
        matches!(Vec::from_iter(&terms[0])[..], [(variance @ SampleStatistic::Variance(..), 1.0)] if terms[1].contains_key(variance))
    }

    /// The operands of a product, with their powers.
    fn factors(&self, id: ExprRef) -> Vec<(ExprRef, f64)> {
        let Expr { op, args, .. } = self.graph.expr(id);
        match op {
            Op::Binary(Binary::Mul) => vec![(args[0], 1.0), (args[1], 1.0)],
            Op::Binary(Binary::Div) => vec![(args[0], 1.0), (args[1], -1.0)],
            Op::Binary(Binary::Pow) => Vec::from_iter(self.constant(args[1]).map(|power| (args[0], power))),
            Op::Unary(Unary::Sqrt) => vec![(args[0], 0.5)],
            Op::Unary(Unary::Neg) => vec![(args[0], 1.0)],
            _ => Vec::from_iter(self.graph.definition(id).map(|definition| (definition, 1.0))),
        }
    }

    /// The exponents of an expression that is a count or a measure of spread.
    fn statistics(&self, id: ExprRef) -> Option<Exponents> {
        let Expr { op, args, .. } = self.graph.expr(id);
        let variance = match op {
            Op::Value(_) => None,
            Op::Binary(Binary::Mul) => self.binomial(args[0], args[1]).or(self.binomial(args[1], args[0])),
            Op::Binary(Binary::Sub) if self.constant(args[1]).is_none() => self.of_moments(args[0], args[1]),
            Op::Reduce { op: op @ (Reduce::Var | Reduce::Std), .. } => self.reduced(id, *op),
            Op::Reduce { op: op @ (Reduce::Mean | Reduce::Sum), .. } => self.of_squared_deviations(id, *op),
            _ => return Some([(SampleStatistic::Count(self.counted(id)?), 1.0)].into()),
        };

        let (sample, rows) = variance?;
        let variance = SampleStatistic::Variance(sample, rows);
        Some(match op {
            Op::Reduce { op: Reduce::Std, .. } => [(variance, 0.5)].into(),
            Op::Reduce { op: Reduce::Sum, .. } => [(variance, 1.0), (SampleStatistic::Count(rows), 1.0)].into(),
            _ => [(variance, 1.0)].into(),
        })
    }

    /// The axis whose length is `n`, in `n`, `n - 1` or `max(n, 1)`.
    fn counted(&self, id: ExprRef) -> Option<AxisId> {
        let Expr { op, args, .. } = self.resolved(id);
        match op {
            Op::Binary(Binary::Sub | Binary::Max) if self.constant(args[1]) == Some(1.0) => self.counted(args[0]),
            Op::Binary(Binary::Max) if self.constant(args[0]) == Some(1.0) => self.counted(args[1]),
            _ => {
                let (sample, rows) = self.reduced(id, Reduce::Count)?;
                (self.graph.expr(sample).ty.elem != Elem::Bool).then_some(rows)
            }
        }
    }

    /// `x` and its axis in the mean or sum of `(x - mean(x)) ^ 2`.
    fn of_squared_deviations(&self, id: ExprRef, reduction: Reduce) -> Option<(ExprRef, AxisId)> {
        let (squares, rows) = self.reduced(id, reduction)?;
        let [left, right] = self.operands(self.squared(squares)?, Binary::Sub)?;
        let deviation = |sample, mean| self.reduced(mean, Reduce::Mean).filter(|averaged| *averaged == (sample, rows));
        deviation(left, right).or(deviation(right, left))
    }

    /// `x` and its axis, given `mean(x ^ 2)` and `mean(x) ^ 2`.
    fn of_moments(&self, mean_square: ExprRef, squared_mean: ExprRef) -> Option<(ExprRef, AxisId)> {
        let (squares, rows) = self.reduced(mean_square, Reduce::Mean)?;
        let sample = self.squared(squares)?;
        self.reduced(self.squared(squared_mean)?, Reduce::Mean).filter(|averaged| *averaged == (sample, rows))
    }

    /// `x` and its axis, given `mean(x)` and `1 - mean(x)`.
    fn binomial(&self, rate: ExprRef, complement: ExprRef) -> Option<(ExprRef, AxisId)> {
        let [one, subtracted] = self.operands(complement, Binary::Sub)?;
        let averaged = self.reduced(rate, Reduce::Mean)?;
        (self.constant(one)? == 1.0 && self.reduced(subtracted, Reduce::Mean)? == averaged).then_some(averaged)
    }

    /// The operand and the axis of a reduction over all scored elements along one axis.
    fn reduced(&self, id: ExprRef, reduction: Reduce) -> Option<(ExprRef, AxisId)> {
        let Expr { op: Op::Reduce { op, axes, .. }, args, .. } = self.resolved(id) else { return None };
        let has_all = args[1..].iter().all(|mask| self.graph.expr(*mask).op == Op::Unary(Unary::IsScored));
        (*op == reduction && axes.len() == 1 && has_all).then(|| (args[0], axes[0]))
    }

    /// `x` of `x ^ 2` or `x * x`.
    fn squared(&self, id: ExprRef) -> Option<ExprRef> {
        let power = self.operands(id, Binary::Pow).filter(|[_, power]| self.constant(*power) == Some(2.0));
        power.or(self.operands(id, Binary::Mul).filter(|[left, right]| left == right)).map(|[base, _]| base)
    }

    fn operands(&self, id: ExprRef, op: Binary) -> Option<[ExprRef; 2]> {
        let expr = self.resolved(id);
        (expr.op == Op::Binary(op)).then(|| [expr.args[0], expr.args[1]])
    }

    fn constant(&self, id: ExprRef) -> Option<f64> {
        if let Op::Number(constant) = self.resolved(id).op { Some(constant) } else { None }
    }

    /// An expression, or the one that it is a name for.
    fn resolved(&self, id: ExprRef) -> &'a Expr {
        self.graph.definition(id).map_or(self.graph.expr(id), |definition| self.resolved(definition))
    }
}
