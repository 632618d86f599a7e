//! NaN-safe `if`: the untaken branch cannot poison the gradient.
//!
//! `where(c, a, b)` gives the untaken branch a gradient of 0, and 0 times the infinite derivative of
//! an overflow is NaN. So the element-wise operations of a branch are computed again on operands whose
//! gradient is masked where the branch is not taken: the values are the same, and the masked
//! gradient is dropped before it reaches a leaf.
//!
//! An expression is *live* if a gradient flows through it. Only live expressions need this guard.

use std::collections::{BTreeSet, HashMap};

use rlhf_graph::{AxisId, ExprRef, Op};
use tch::Tensor;

use super::{Evaluation, elementwise};
use crate::fault::{Fault, Result};
use crate::value::{Data, Value, align};

/// Nesting depth up to which each `if` is guarded separately. A deeper `if` is treated as an ordinary operand, which
/// bounds the work on shared branches.
const MAX_DEPTH: usize = 4;

/// The elements a branch is taken for.
struct Mask<'a> {
    taken: &'a Tensor,
    axes: &'a [AxisId],
    depth: usize,
}

impl Evaluation<'_> {
    pub(super) fn select(&self, id: ExprRef) -> Result<Value> {
        let expr = self.graph.expr(id);
        let shapes = &self.shapes;
        let [condition, yes, no] = expr.args.as_slice() else {
            return Err(Fault::internal("`if` does not have three operands"));
        };
        let axes = &expr.ty.axes;
        if !self.live[id.0 as usize] {
            let args = [self.value(*condition), self.value(*yes), self.value(*no)];
            return elementwise::apply(&Op::Select, &args, axes, shapes);
        }

        let condition = align(self.value(*condition), axes, shapes)?;
        let taken = condition.flags()?;
        let untaken = taken.f_logical_not()?;
        let yes = self.where_taken(*yes, taken, axes)?;
        let no = self.where_taken(*no, &untaken, axes)?;
        elementwise::apply(&Op::Select, &[&condition, &yes, &no], axes, shapes)
    }

    /// The value of a branch that counts only where `taken`, which is over `axes`, is true.
    pub(super) fn where_taken(&self, branch: ExprRef, taken: &Tensor, axes: &[AxisId]) -> Result<Value> {
        self.guarded(branch, &Mask { taken, axes, depth: 0 })
    }

    /// The value of `root`; its gradient is 0 where the mask is false, whatever the derivatives.
    fn guarded(&self, root: ExprRef, mask: &Mask) -> Result<Value> {
        if !self.live[root.0 as usize] {
            return Ok(self.value(root).clone());
        }

        // The cone is the element-wise part of the branch, from its root down.
        let mut cone = BTreeSet::new();
        let mut stack = vec![root];
        while let Some(id) = stack.pop() {
            if self.is_recomputed(id, mask) && cone.insert(id) {
                let args = &self.graph.expr(id).args;
                // The branches of an inner `if` are computed under its own masks.
                if self.graph.expr(id).op != Op::Select {
                    stack.extend(args);
                }
            }
        }

        let mut recomputed: HashMap<ExprRef, Value> = HashMap::new();
        for id in cone {
            let value = self.recompute(id, mask, &recomputed).map_err(|fault| fault.at(self.graph.expr(id).span))?;
            recomputed.insert(id, value);
        }
        match recomputed.remove(&root) {
            Some(value) => Ok(value),
            None => self.masked(root, mask),
        }
    }

    /// Whether the expression is computed again under the mask.
    fn is_recomputed(&self, id: ExprRef, mask: &Mask) -> bool {
        self.live[id.0 as usize]
            && !self.leaves.contains(&id)
            && match self.graph.expr(id).op {
                Op::Unary(_) | Op::Binary(_) | Op::Clamp => true,
                Op::Select => mask.depth < MAX_DEPTH,
                _ => false,
            }
    }

    /// Computes one operation again, from `recomputed` operands or else from masked ones.
    fn recompute(&self, id: ExprRef, mask: &Mask, recomputed: &HashMap<ExprRef, Value>) -> Result<Value> {
        let expr = self.graph.expr(id);
        let shapes = &self.shapes;
        if let (Op::Select, [condition, yes, no]) = (&expr.op, expr.args.as_slice()) {
            let condition = align(self.value(*condition), mask.axes, shapes)?;
            let holds = condition.flags()?;
            let branch = |id: ExprRef, holds: &Tensor| {
                let inner = Mask { taken: &mask.taken.f_logical_and(holds)?, axes: mask.axes, depth: mask.depth + 1 };
                self.guarded(id, &inner)
            };
            let yes = branch(*yes, holds)?;
            let no = branch(*no, &holds.f_logical_not()?)?;
            return elementwise::apply(&expr.op, &[&condition, &yes, &no], mask.axes, shapes);
        }

        let args = expr
            .args
            .iter()
            .map(|arg| match recomputed.get(arg) {
                Some(value) => Ok(value.clone()),
                None => self.masked(*arg, mask),
            })
            .collect::<Result<Vec<_>>>()?;
        let args: Vec<&Value> = args.iter().collect();
        elementwise::apply(&expr.op, &args, mask.axes, shapes)
    }

    /// An operand's value, detached where the mask is false.
    fn masked(&self, id: ExprRef, mask: &Mask) -> Result<Value> {
        let value = self.value(id);
        if !self.live[id.0 as usize] {
            return Ok(value.clone());
        }

        // Broadcast first, so that each use of an element is masked separately.
        let mut value = align(value, mask.axes, &self.shapes)?;
        if let Data::Num(tensor) = &value.data {
            value.data = Data::Num(tensor.f_where_self(mask.taken, &tensor.f_detach()?)?);
        }
        Ok(value)
    }
}
