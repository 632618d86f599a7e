//! The mixture of experts (MoE; Shazeer et al., 2017) on tensors: dispatch, the experts' MLPs, combine, and the shared expert.
//!
//! Tokens are permuted into expert order, one copy per selected expert, so each expert's matrix is one GEMM. Every
//! tensor-parallel rank routes all tokens and computes its local experts; the block's all-reduce sums the results.

use rlhf_checkpoint::layers::{LinearOp, MlpOp, MoeOp};
use tch::Tensor;

use crate::model::ops::linear::{GradBuffer, Linear, Weight};
use crate::model::ops::router::Routes;
use crate::model::ops::{mlp, wide};
use crate::model::parallel::tensor_parallel::TensorParallel;

/// Activations of an MoE layer that its backward pass needs.
#[derive(Debug)]
pub(crate) struct SavedMoe {
    pub routes: Routes,
    dispatch: Dispatch,
    /// Output of the local experts' up projections.
    up: Tensor,
    /// Output of the shared expert's up projection, and its gate.
    shared: Option<(Tensor, Option<Tensor>)>,
}

/// The token copies of the local experts, in expert order.
#[derive(Debug)]
struct Dispatch {
    /// Index of each copy into the flattened [`Routes::experts`].
    order: Tensor,
    /// Token of each copy.
    tokens: Tensor,
    /// Copies of each local expert.
    counts: Vec<i64>,
}

/// This rank's partial output for `x`, `[tokens, hidden]`.
pub(crate) fn forward(op: &MoeOp, params: &[Weight], x: &Tensor) -> (Tensor, SavedMoe) {
    let routes = Routes::new(op, params, x);
    let dispatch = Dispatch::new(op, &routes);
    let [up, down] = [&op.experts.up, &op.experts.down].map(|linear| Linear::new(linear, params));
    let up = dispatch.grouped(up, &x.index_select(0, &dispatch.tokens), Linear::forward);
    let out = dispatch.grouped(down, &mlp::activate(&op.experts, &up), Linear::forward);
    let mut sum = dispatch.combined(x, &(out * dispatch.weights(&routes)).to_kind(x.kind()));
    let shared = op.shared.as_ref().map(|(expert, gate)| {
        let up = Linear::new(&expert.up, params).forward(x);
        let out = Linear::new(&expert.down, params).forward(&mlp::activate(expert, &up));
        let gate = gate
            .as_ref()
            .map(|gate| Linear::new(gate, params).forward(x).sigmoid());
        sum += match &gate {
            Some(gate) => out * gate,
            None => out,
        };
        (up, gate)
    });
    let saved = SavedMoe {
        routes,
        dispatch,
        up,
        shared,
    };
    (sum, saved)
}

impl SavedMoe {
    /// Accumulates into `grads`. Returns this rank's partial gradient of `x` through the experts, and the gradient through the
    /// router, which is complete on every rank.
    pub fn backward(
        &self,
        op: &MoeOp,
        (params, grads): (&[Weight], &[GradBuffer]),
        tp: &TensorParallel,
        x: &Tensor,
        d_y: &Tensor,
        d_balance: Option<&Tensor>,
    ) -> [Tensor; 2] {
        let (dispatch, kind) = (&self.dispatch, wide(x.kind()));
        let [up, down] =
            [&op.experts.up, &op.experts.down].map(|linear| Linear::new(linear, params));
        let d_out = d_y.index_select(0, &dispatch.tokens);
        let weights = dispatch.weights(&self.routes);
        let d_unweighted = dispatch.grouped(down, &d_out, Linear::backward_input);
        let dot_bias = |expert: &Linear, d_out: &Tensor| {
            let bias = expert.bias().expect("all experts have a bias if one has");
            (d_out * bias).sum_dim_intlist(1, false, kind)
        };
        let adds_bias = op.experts.down.bias.is_some() && op.experts.down.owns_bias;
        let through_bias = adds_bias.then(|| dispatch.grouped(down, &d_out, dot_bias));
        let d_activated = (&d_unweighted * &weights).to_kind(x.kind());
        let (d_up, activated) = mlp::activate_backward(&op.experts, &self.up, d_activated);
        dispatch.backward_weights(
            down,
            grads,
            &activated,
            &(d_out * &weights).to_kind(x.kind()),
        );
        dispatch.backward_weights(up, grads, &x.index_select(0, &dispatch.tokens), &d_up);
        let mut d_x = dispatch.combined(x, &dispatch.grouped(up, &d_up, Linear::backward_input));
        if let Some(((expert, gate), (up, sigmoid))) = op.shared.as_ref().zip(self.shared.as_ref())
        {
            d_x += match gate.as_ref().zip(sigmoid.as_ref()) {
                None => mlp::backward(expert, params, grads, x, up, d_y),
                Some(gate) => gated_backward(expert, gate, (params, grads), x, up, d_y),
            };
        }

        let mut d_local =
            (d_unweighted.to_kind(kind) * activated.to_kind(kind)).sum_dim_intlist(1, false, kind);
        if let Some(through_bias) = through_bias {
            d_local += through_bias;
        }
        let mut d_weights = Tensor::zeros([self.routes.weights.numel() as i64], (kind, x.device()));
        let _ = d_weights.index_copy_(0, &dispatch.order, &d_local);
        let d_weights = tp.all_reduce(d_weights).view_as(&self.routes.weights);
        let d_logits = self.routes.backward(d_weights, d_balance).to_kind(x.kind());
        let d_router = Linear::new(&op.logits, params).backward(grads, x, &d_logits);
        [d_x, d_router]
    }
}

/// [`mlp::backward`] for a shared expert without biases whose output is multiplied by the `sigmoid` of a linear layer.
fn gated_backward(
    expert: &MlpOp,
    (gate, sigmoid): (&LinearOp, &Tensor),
    (params, grads): (&[Weight], &[GradBuffer]),
    x: &Tensor,
    up: &Tensor,
    d_y: &Tensor,
) -> Tensor {
    let down = Linear::new(&expert.down, params);
    let d_ungated = down.backward_input(d_y);
    let (d_up, activated) = mlp::activate_backward(expert, up, &d_ungated * sigmoid);
    down.backward_weights(grads, &activated, &(d_y * sigmoid));
    let d_x = Linear::new(&expert.up, params).backward(grads, x, &d_up);
    let d_sigmoid = (d_ungated * activated).sum_dim_intlist(1, true, wide(x.kind()));
    let d_logit = (d_sigmoid * (sigmoid - sigmoid.square())).to_kind(x.kind());
    d_x + Linear::new(gate, params).backward(grads, x, &d_logit)
}

impl Dispatch {
    fn new(op: &MoeOp, routes: &Routes) -> Dispatch {
        let sorted = routes.experts.view(-1).argsort_stable(true, 0, false);
        let before: i64 = routes.counts[..op.local.start].iter().sum();
        let counts = routes.counts[op.local.clone()].to_vec();
        let order = sorted.narrow(0, before, counts.iter().sum());
        Dispatch {
            tokens: order.floor_divide_scalar(op.router.top_k as i64),
            order,
            counts,
        }
    }

    /// The routing weight of each copy, `[copies, 1]`.
    fn weights(&self, routes: &Routes) -> Tensor {
        routes
            .weights
            .view(-1)
            .index_select(0, &self.order)
            .unsqueeze(1)
    }

    /// Sums the copies of each token into a tensor like `x`.
    fn combined(&self, x: &Tensor, copies: &Tensor) -> Tensor {
        Tensor::zeros(x.size(), (x.kind(), x.device())).index_add_(0, &self.tokens, copies)
    }

    /// Each expert that has copies, with the first of them and their number.
    fn segments<'w>(&self, stacked: Linear<'w>) -> impl Iterator<Item = (Linear<'w>, i64, i64)> {
        let mut end = 0;
        let counts = self.counts.iter().enumerate();
        counts.filter_map(move |(e, &count)| {
            end += count;
            (count > 0).then_some((stacked.expert(e, self.counts.len()), end - count, count))
        })
    }

    /// A grouped GEMM: `product` of each expert with its copies, concatenated.
    fn grouped<'w>(
        &self,
        stacked: Linear<'w>,
        copies: &Tensor,
        product: impl Fn(&Linear<'w>, &Tensor) -> Tensor,
    ) -> Tensor {
        let of_expert = |(expert, first, count)| product(&expert, &copies.narrow(0, first, count));
        match &self.segments(stacked).map(of_expert).collect::<Vec<_>>()[..] {
            [] => product(&stacked.expert(0, self.counts.len()), copies),
            parts => Tensor::cat(parts, 0),
        }
    }

    fn backward_weights(&self, stacked: Linear, grads: &[GradBuffer], x: &Tensor, d_y: &Tensor) {
        for (expert, first, count) in self.segments(stacked) {
            let [x, d_y] = [x, d_y].map(|all| all.narrow(0, first, count));
            expert.backward_weights(grads, &x, &d_y);
        }
    }
}
