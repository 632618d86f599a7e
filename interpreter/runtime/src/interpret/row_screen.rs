//! Finds the rows whose written answers cannot be used, because they are blank or too long, and the held-out rows whose
//! prompts leave no room for a sampled response.
//!
//! To *screen* a row is to tokenize it for that purpose. A small dataset is screened before the run, so that the length of an epoch
//! is exact. Of a large one only a sample is, and the step screens the other rows as it reads them, unless the sample shows that
//! this would distort the run's schedule. A verdict depends on nothing but the row, so the ranks can share the work in any way.
//!
//! If rows are screened as they are read, a run whose length is given in epochs may end slightly before the announced
//! iteration.

use std::collections::BTreeSet;
use std::rc::Rc;

use rlhf_base::progress;
use rlhf_comm::{Combine, Group};
use rlhf_data::Table;
use rlhf_graph::diag::Code;
use rlhf_graph::{AxisId, AxisSize, DataId, ExprRef, LongResponses, NodeKind, Op, Schedule, Scope};
use rlhf_text::Unusable;
use tch::{Kind, Tensor};

use super::row_filter::{FixedConditions, is_per_row};
use super::row_preparation::ProgressLines;
use crate::data::{LeftOut, RowFilter, Screening, permutation};
use crate::expr::{self, Env, TokenCounts};
use crate::fault::{Fault, Result};
use crate::frame::Frame;
use crate::rollout::{self, AnswerChecks, RolloutCall};
use crate::setup::Setup;
use crate::value::Shapes;

/// A dataset with at most this many rows is screened before the run.
const MAX_SMALL_ROWS: usize = 2048;
/// Rows that all ranks together screen at a time before the run. It is also the smallest sample.
const BLOCK: usize = 256;
/// The standard errors by which a sample's share of unusable rows must differ from one half.
const STANDARD_ERRORS: f64 = 3.0;
/// The largest share of unusable rows that the scheduled length of an epoch may include. A learning rate that decays linearly
/// ends at this share of its peak.
const MAX_SCHEDULED_SHARE: f64 = 0.03;

/// The `answer` calls that take their responses from one dataset's rows, and an evaluation's `generate` calls on its prompts.
pub(super) struct RowScreen<'s> {
    setup: &'s Setup<'s>,
    data: DataId,
    axis: AxisId,
    calls: Vec<(RolloutCall<'s>, AnswerChecks)>,
}

impl<'s> RowScreen<'s> {
    /// The screen of a dataset in the step or in an evaluation; `None` if it has no such call.
    pub fn of(setup: &'s Setup, scope: Scope, data: DataId, axis: AxisId) -> Option<Self> {
        let graph = setup.graph;
        let is_column = |op: &Op| {
            let Op::Value(value) = op else { return false };
            let source = graph.node_of(*value).map(|node| &graph.dag.node(node).kind);
            matches!(source, Some(NodeKind::Load { axis: rows, .. }) if *rows == axis)
        };
        let is_fixed = |root: ExprRef| {
            graph.unfolded(root).into_iter().all(|id| match &graph.expr(id).op {
                op @ Op::Value(_) => is_column(op) || graph.definition(id).is_some(),
                Op::Index(along) => *along != axis,
                op => is_per_row(op),
            })
        };

        let mut calls = vec![];
        for id in graph.dag.order() {
            let node = graph.dag.node(id);
            let (NodeKind::Answer { prompt, rollout, .. } | NodeKind::Generate { prompt, rollout, .. }) = node.kind
            else {
                continue;
            };
            // A call over a selection of the rows may never see the others.
            let declared = graph.rollout(rollout);
            let has_all_rows = node.scope == scope
                && declared.rows == axis
                && declared.over.iter().all(|over| matches!(graph.axis(*over).size, AxisSize::Fixed(_)));
            if !has_all_rows {
                continue;
            }

            let NodeKind::Answer { text, end, .. } = node.kind else {
                // A prompt that `where:` skips need not fit.
                let samples_all = matches!(&node.kind, NodeKind::Generate { start, .. } if start.condition.is_none());
                let mut conditions = node.kind.cases().iter().filter_map(|case| case.condition);
                if scope != Scope::Step && samples_all && is_fixed(prompt) && conditions.all(is_fixed) {
                    let checks = AnswerChecks { knows_prompts: true, end: None };
                    calls.push((RolloutCall::of(setup, node).ok()?, checks));
                }
                continue;
            };
            if !is_fixed(text) {
                continue;
            }

            let checks = AnswerChecks { knows_prompts: is_fixed(prompt), end: end.filter(|end| is_fixed(*end)) };
            calls.push((RolloutCall::of(setup, node).ok()?, checks));
        }
        (!calls.is_empty() && graph.pool(data).is_none()).then_some(RowScreen { setup, data, axis, calls })
    }

    /// Screens a dataset of the step before the run, and adds the result to its `filter`. Collective over `ranks`.
    pub fn prepare(
        &self,
        filter: &mut RowFilter,
        conditions: Option<&FixedConditions>,
        ranks: Option<&dyn Group>,
    ) -> Result<Screening> {
        let rows = self.table().rows();
        let graph = self.setup.graph;
        // With `by` or `weight`, a run has all its scheduled iterations however many rows are left out.
        let sets_length = matches!(graph.schedule, Schedule::Epochs(_))
            && graph.loads(Scope::Step).next().is_some_and(|(data, ..)| data == self.data)
            && graph.priority(self.axis).is_none();

        let mut lines = ProgressLines::new();
        let mut mask = vec![false; rows];
        let mut left_out = LeftOut::default();
        let mut screened = 0;
        for block in permutation(&[], rows).chunks(BLOCK) {
            lines.update(|| format!("tokenizing `{}`: {screened} of {rows}", self.table().data().name));
            let mut block = Vec::from_iter(block.iter().copied().filter(|row| filter.keeps(*row)));
            if let Some(conditions) = conditions.filter(|_| filter.mask().is_empty()) {
                block = conditions.rows_meeting_all(block)?;
            }
            for (row, verdict) in block.iter().zip(self.verdicts_before_run(&block, ranks)?) {
                match verdict {
                    Some(reason) => left_out.add(*row, reason),
                    None => mask[*row] = true,
                }
            }
            screened += block.len();

            let is_decisive =
                (2 * left_out.total()).abs_diff(screened) as f64 > STANDARD_ERRORS * (screened as f64).sqrt();
            if rows > MAX_SMALL_ROWS && is_decisive {
                self.refuse_most_at_start(&left_out, screened, "sampled rows")?;
                if !sets_length || left_out.total() as f64 <= MAX_SCHEDULED_SHARE * screened as f64 {
                    return Ok(Screening::AsRead);
                }
            }
        }

        self.refuse_most_at_start(&left_out, screened, "rows")?;
        if left_out.total() > 0 {
            *filter = match filter {
                RowFilter::AtRunTime(_) => RowFilter::AtRunTime(mask),
                _ => RowFilter::Prepared(mask),
            };
        }
        Ok(Screening::Done(left_out))
    }

    /// For each row, the reason to leave it out. Collective over `ranks`, each of which tokenizes its share.
    pub fn verdicts(&self, rows: &[usize], ranks: Option<&dyn Group>) -> Result<Vec<Option<Unusable>>> {
        let ranks = ranks.filter(|ranks| ranks.members().len() > 1 && !rows.is_empty());
        let (rank, rank_count) = ranks.map_or((0, 1), |ranks| (ranks.group_rank(), ranks.members().len()));

        // 0 stands for a usable row, so that the shares can be summed.
        let mut codes = vec![0; rows.len()];
        for position in (rank..rows.len()).step_by(rank_count) {
            progress::advance();
            codes[position] = self.verdict(rows[position])?.map_or(0, |reason| reason as i64 + 1);
        }
        if let Some(ranks) = ranks {
            let sums = Tensor::f_from_slice(&codes)?;
            ranks.all_reduce(&sums, Combine::Sum)?;
            codes = Vec::try_from(sums.f_to_kind(Kind::Int64)?)?;
        }
        Ok(codes.into_iter().map(|code| Some(Unusable::ALL[(code as usize).checked_sub(1)?])).collect())
    }

    /// [`RowScreen::verdicts`] for any number of rows, while no image is in use yet.
    pub fn verdicts_before_run(&self, rows: &[usize], ranks: Option<&dyn Group>) -> Result<Vec<Option<Unusable>>> {
        let mut verdicts = vec![];
        for block in rows.chunks(BLOCK) {
            if progress::is_cancelled() {
                return Err(Fault::cancelled());
            }
            verdicts.extend(self.verdicts(block, ranks)?);
            rlhf_image::store::expire(1, Default::default);
        }
        Ok(verdicts)
    }

    /// [`RowScreen::refuse_most`], except that a stored run resumes with the rows that remain.
    pub fn refuse_most_at_start(&self, left_out: &LeftOut, rows: usize, noun: &str) -> Result<()> {
        if self.setup.continues_run() && left_out.total() < rows {
            Ok(())
        } else {
            self.refuse_most(left_out, rows, noun)
        }
    }

    /// Fails if more than half of some `rows` are left out.
    pub fn refuse_most(&self, left_out: &LeftOut, rows: usize, noun: &str) -> Result<()> {
        if 2 * left_out.total() <= rows {
            return Ok(());
        }

        let graph = self.setup.graph;
        let answer = self.calls.iter().find(|(call, _)| matches!(call.node.kind, NodeKind::Answer { .. }));
        let call = answer.unwrap_or(&self.calls[0]).0;
        let has_param = |name| graph.params.iter().any(|param| param.name == name);
        let (code, help) = match left_out.main_reason() {
            Unusable::Blank => (
                Code::NoSupervisedToken,
                "see that the right column is read as the answer, or remove those rows".into(),
            ),
            Unusable::OverLimit => {
                let is_whole = matches!(call.node.kind, NodeKind::Answer { long: LongResponses::LeftOut, .. });
                let truncation = if is_whole && has_param("truncate_long") {
                    ", or truncate them with `truncate_long=true`"
                } else {
                    ""
                };
                (Code::TextTruncated, format!("raise the limit of {} tokens{truncation}", call.max_tokens))
            }
            Unusable::OverContext => {
                let positions = self.setup.config(call.model).positions;
                let name = &graph.model(call.model).name;
                let remedy = if answer.is_some() { "split the rows" } else { "lower the response's limit" };
                (
                    Code::ContextOverflow,
                    format!("`{name}` has {positions} positions: choose a model with more, or {remedy}"),
                )
            }
        };

        let data = &graph.data[self.data.0 as usize];
        let message = format!(
            "{} of {rows} {noun} of `{}` cannot be used: {}",
            left_out.total(),
            data.name,
            left_out.describe(self.table())
        );
        Err(Fault::code(code, message).at(data.path_span).help(help))
    }

    fn verdict(&self, row: usize) -> Result<Option<Unusable>> {
        let graph = self.setup.graph;
        let token_counts = Rc::new(TokenCounts::new(self.setup.tokenizers.clone()));
        let mut env = Env { shapes: Shapes::fixed(graph), token_counts, ..Env::default() };
        env.shapes.set(self.axis, 1);
        let mut frame = Frame { rows: [(self.axis, vec![row])].into(), env, ..Frame::default() };

        for kind in graph.kinds() {
            if let NodeKind::Load { axis, columns, .. } = kind
                && *axis == self.axis
            {
                frame.load((graph, self.table()), self.axis, columns)?;
            }
        }

        for (call, checks) in &self.calls {
            let text = if let NodeKind::Answer { text, .. } = call.node.kind { Some(text) } else { None };
            let conditions = call.node.kind.cases().iter().filter_map(|case| case.condition);
            let operands =
                checks.knows_prompts.then_some(call.prompt).into_iter().chain(text).chain(checks.end).chain(conditions);
            let parts = BTreeSet::from_iter(operands.flat_map(|operand| graph.unfolded(operand)));
            for name in parts {
                if let (Op::Value(id), Some(definition)) = (&graph.expr(name).op, graph.definition(name)) {
                    let value = expr::eval(graph, definition, &frame.env)?;
                    frame.env.values.insert(*id, value);
                }
            }

            let verdict = match text {
                Some(_) => rollout::unusable_answer(*call, *checks, &frame),
                None => call.unusable_prompt(&frame),
            };
            let verdict = verdict.map_err(|fault| fault.at(call.node.span))?;
            if verdict.is_some() {
                return Ok(verdict);
            }
        }
        Ok(None)
    }

    fn table(&self) -> &Table {
        &self.setup.tables[self.data.0 as usize]
    }
}
