//! The mixture of experts (MoE; Shazeer et al., 2017) on tensors: dispatch, the experts' MLPs, combine, and the shared expert.
//!
//! Tokens are permuted into expert order, one copy per selected expert, so each layer of the experts is one grouped GEMM. Every
//! tensor-parallel rank routes all tokens and computes its local experts; the block's all-reduce sums the results. Where replicas
//! divide the experts, each rank instead sends its part of the tokens to the ranks that hold their experts.

use rlhf_checkpoint::layers::{LinearOp, MlpOp, MoeOp};
use rlhf_kernels::moe::{Dispatch, MoePath, Routes};
use tch::Tensor;

use crate::ProcessGroups;
use crate::ops::grouped_linear::GroupedLinear;
use crate::ops::linear::{GradBuffer, Linear, Weight};
use crate::ops::{expect_kernel, mlp, router, wide};
use crate::parallel::expert_parallel::{ExpertReplicas, TokenExchange, as_partial, own_tokens};
use crate::parallel::tensor_parallel::TensorParallel;
use crate::sizes::SIZES;

/// Activations of an MoE layer that its backward pass needs.
#[derive(Debug)]
pub(crate) struct SavedMoe {
    pub routes: Routes,
    experts: SavedExperts,
    /// Output of the shared expert's up projection, and its gate.
    shared: Option<(Tensor, Option<Tensor>)>,
}

#[derive(Debug)]
enum SavedExperts {
    Local(LocalExperts),
    Exchanged(Box<ExchangedExperts>),
}

/// A pass of this rank's experts over some tokens.
#[derive(Debug)]
struct LocalExperts {
    dispatch: Dispatch,
    /// Output of the up projections; none if the backward pass recomputes it.
    up: Option<Tensor>,
}

/// A pass of all replicas' experts over the tokens that this rank sends.
#[derive(Debug)]
struct ExchangedExperts {
    groups: ProcessGroups,
    /// The permutation that sorts this rank's token copies by expert.
    order: Dispatch,
    exchange: TokenExchange,
    /// The rows of each received chunk, with the pass over them. `None` if they exceeded this group's capacity and came
    /// in several rounds; the backward pass then sends them again.
    received: Option<Vec<(Tensor, LocalExperts)>>,
}

/// The gradients from [`LocalExperts::backward`].
struct ExpertGradients {
    d_x: Tensor,
    /// Gradient of the routing weights.
    d_weights: Tensor,
    /// Gradient of the up projections' output.
    d_up: Tensor,
}

/// The router's choice for the tokens `x`, `[tokens, hidden]`.
pub(crate) fn route(op: &MoeOp, params: &[Weight], x: &Tensor) -> Routes {
    router::route(layer_path(op, x), op, params, x)
}

/// This rank's partial output for `x`, `[tokens, hidden]`.
pub(crate) fn forward(
    op: &MoeOp,
    params: &[Weight],
    x: &Tensor,
    routes: Routes,
    replicas: Option<ExpertReplicas>,
) -> (Tensor, SavedMoe) {
    // The shared expert is a closure so that it can run while tokens travel to other ranks.
    let mut shared = None;
    let mut run_shared = || {
        shared = op.shared.as_ref().map(|(expert, gate)| {
            let up = Linear::new(&expert.up, params).forward(x);
            let out = Linear::new(&expert.down, params).forward(&mlp::activate(expert, &up));
            (out, up, gate.as_ref().map(|gate| Linear::new(gate, params).forward(x).sigmoid()))
        });
    };

    let (mut sum, experts) = match replicas {
        Some(replicas) => {
            let (sum, saved) = ExchangedExperts::forward(op, params, replicas, x, &routes, run_shared);
            (sum, SavedExperts::Exchanged(Box::new(saved)))
        }
        None => {
            let mut experts = LocalExperts {
                dispatch: expect_kernel(Dispatch::new(layer_path(op, x), &routes.experts, op.local.clone())),
                up: None,
            };
            let sum = experts.forward(op, params, x, Some(&routes.weights));
            // On a GPU `up` has rows for the experts of all ranks, since the host does not know how many are local. So it
            // is recomputed instead of saved.
            let are_experts_sharded = op.local.len() < op.router.experts;
            if are_experts_sharded {
                experts.up = None;
            }
            run_shared();
            (sum, SavedExperts::Local(experts))
        }
    };

    let shared = shared.map(|(out, up, gate)| {
        sum += match &gate {
            Some(gate) => out * gate,
            None => out,
        };
        (up, gate)
    });
    let saved = SavedMoe { routes, experts, shared };
    (sum, saved)
}

impl SavedMoe {
    /// Accumulates into `grads`, and returns the gradient of `x` in this rank's rows of the residual.
    pub fn backward(
        &self,
        op: &MoeOp,
        (params, grads): (&[Weight], &[GradBuffer]),
        tp: &TensorParallel,
        x: &Tensor,
        d_y: &Tensor,
        d_balance: Option<&Tensor>,
    ) -> Tensor {
        let layer = (params, grads);
        let weights = &self.routes.weights;
        let mut d_shared = None;
        let mut run_shared = || d_shared = self.shared_backward(op, layer, x, d_y);

        let ([mut d_x, d_weights], deferred) = match &self.experts {
            SavedExperts::Local(experts) => {
                let ExpertGradients { d_x, d_weights, d_up } =
                    experts.backward(op, layer, x, weights, d_y.shallow_clone());
                run_shared();
                ([d_x, d_weights], Some((experts, d_up)))
            }
            SavedExperts::Exchanged(experts) => (experts.backward(op, layer, x, weights, d_y, run_shared), None),
        };
        if let Some(d_shared) = d_shared {
            d_x += d_shared;
        }

        // NCCL runs a group's collectives one after the other, so the blocking one comes first.
        let d_weights = tp.all_reduce(d_weights);
        let d_x = tp.begin_reduce(d_x);
        if let Some((experts, d_up)) = deferred {
            experts.backward_up_weights(op, layer, x, &d_up);
        }

        // The gradient through the router is complete on every rank.
        let d_logits = router::backward(&op.router, &self.routes, d_weights, d_balance);
        let d_router = Linear::new(&op.logits, params).backward(grads, x, &d_logits.to_kind(x.kind()));
        d_x.wait() + tp.local_rows(&d_router)
    }

    /// This rank's partial gradient of `x` through the shared expert, if there is one.
    fn shared_backward(
        &self,
        op: &MoeOp,
        (params, grads): (&[Weight], &[GradBuffer]),
        x: &Tensor,
        d_y: &Tensor,
    ) -> Option<Tensor> {
        let (expert, gate) = op.shared.as_ref()?;
        let (up, sigmoid) = self.shared.as_ref()?;
        Some(match gate.as_ref().zip(sigmoid.as_ref()) {
            None => mlp::backward(expert, params, grads, x, up, d_y),
            Some(gate) => gated_backward(expert, gate, (params, grads), x, up, d_y),
        })
    }
}

impl LocalExperts {
    /// A pass over `rows` of other ranks, each of which goes to the one local expert in `selected`.
    fn of_received(op: &MoeOp, selected: &Tensor, rows: &Tensor) -> LocalExperts {
        let path = path(op, rows, rows.size()[0] as usize, op.local.len());
        LocalExperts { dispatch: expect_kernel(Dispatch::new(path, selected, 0..op.local.len())), up: None }
    }

    /// The sum of the experts' outputs for each token of `x`, times `weights` if given.
    fn forward(&mut self, op: &MoeOp, params: &[Weight], x: &Tensor, weights: Option<&Tensor>) -> Tensor {
        let [up, down] = projections(op, params, &self.dispatch);
        let up = up.forward(&expect_kernel(self.dispatch.permute(x)));
        let out = down.forward(&mlp::activate(&op.experts, &up));
        self.up = Some(up);
        expect_kernel(self.dispatch.combine(&out, weights))
    }

    /// The backward pass without [`LocalExperts::backward_up_weights`], which can run while the gradient of `x` travels.
    /// Temporaries have a row for each copy, so each is freed after its last use.
    fn backward(
        &self,
        op: &MoeOp,
        (params, grads): (&[Weight], &[GradBuffer]),
        x: &Tensor,
        weights: &Tensor,
        d_y: Tensor,
    ) -> ExpertGradients {
        let dispatch = &self.dispatch;
        let [up, down] = projections(op, params, dispatch);
        let permuted = |x: &Tensor| expect_kernel(dispatch.permute(x));

        let (d_up, d_weights) = {
            let projected = match &self.up {
                Some(saved) => saved.shallow_clone(),
                None => up.forward(&permuted(x)),
            };
            let d_out = permuted(&d_y);
            drop(d_y);
            let d_unweighted = down.backward_input(&d_out);
            let d_activated = expect_kernel(dispatch.scale(&d_unweighted, weights));
            let (d_up, activated) = mlp::activate_backward(&op.experts, &projected, d_activated);
            down.backward_weights(grads, &activated, &d_out, Some(weights));
            (d_up, down.output_dots(&activated, &d_unweighted, &d_out))
        };

        let d_x = expect_kernel(dispatch.combine(&up.backward_input(&d_up), None));
        ExpertGradients { d_x, d_weights, d_up }
    }

    /// Accumulates the gradients of the up projections.
    fn backward_up_weights(&self, op: &MoeOp, (params, grads): (&[Weight], &[GradBuffer]), x: &Tensor, d_up: &Tensor) {
        let up = GroupedLinear::new(&op.experts.up, params, &self.dispatch);
        up.backward_weights(grads, &expect_kernel(self.dispatch.permute(x)), d_up, None);
    }
}

impl ExchangedExperts {
    /// This rank's partial output for `x`. Outputs are weighted and summed where their token is, as on one rank. `overlapped` runs
    /// beside the first dispatch.
    fn forward(
        op: &MoeOp,
        params: &[Weight],
        replicas: ExpertReplicas,
        x: &Tensor,
        routes: &Routes,
        overlapped: impl FnOnce(),
    ) -> (Tensor, ExchangedExperts) {
        let groups = replicas.groups;
        let local = |tensor| own_tokens(groups, tensor);
        let order = Dispatch::new(layer_path(op, x), &local(&routes.experts), 0..op.router.experts);
        let order = expect_kernel(order);

        // Queued before the host waits, since the device is idle from then until the all-to-all.
        let sent = vec![expect_kernel(order.permute(&local(x)))];
        let exchange = TokenExchange::new(replicas, &order.ends(), x.device());
        let mut trip = exchange.begin(sent);
        overlapped();

        let mut received = (exchange.rounds == 1).then(Vec::new);
        for chunk in 0..exchange.chunks {
            let rows = trip.receive(chunk).remove(0);
            let mut experts = LocalExperts::of_received(op, &exchange.selected(chunk), &rows);
            trip.answer(chunk, [experts.forward(op, params, &rows, None)]);
            if let Some(received) = &mut received {
                received.push((rows, experts));
            }
        }

        let [out] = trip.finish();
        let sum = expect_kernel(order.combine(&out, Some(&local(&routes.weights))));
        let saved = ExchangedExperts { groups: groups.clone(), order, exchange, received };
        (as_partial(groups, sum, x), saved)
    }

    /// This rank's partial gradients of `x` and of the routing `weights`. The weights travel to the experts, which find their
    /// gradient without the outputs. `overlapped` runs beside the first dispatch.
    fn backward(
        &self,
        op: &MoeOp,
        layer: (&[Weight], &[GradBuffer]),
        x: &Tensor,
        weights: &Tensor,
        d_y: &Tensor,
        overlapped: impl FnOnce(),
    ) -> [Tensor; 2] {
        let groups = &self.groups;
        let order = &self.order;
        let permuted = |tensor| expect_kernel(order.permute(&own_tokens(groups, tensor)));
        let local_weights = own_tokens(groups, weights);

        // With a column of ones, `scale` permutes the routing weights into expert order, and `dots` permutes them back.
        let ones = local_weights.ones_like().view([-1, 1]);
        let mut sent = vec![permuted(d_y), expect_kernel(order.scale(&ones, &local_weights))];
        if self.received.is_none() {
            sent.push(permuted(x));
        }
        let mut trip = self.exchange.begin(sent);
        overlapped();

        for chunk in 0..self.exchange.chunks {
            let mut inputs = trip.receive(chunk);
            let d_y = inputs.remove(0);
            let weights = inputs.remove(0);
            let (rows, experts) = match self.received.as_ref().map(|chunks| &chunks[chunk]) {
                Some((rows, experts)) => (rows, experts),
                None => (&inputs[0], &LocalExperts::of_received(op, &self.exchange.selected(chunk), &inputs[0])),
            };

            let ExpertGradients { d_x, d_weights, d_up } = experts.backward(op, layer, rows, &weights, d_y);
            trip.answer(chunk, [d_x, d_weights]);
            experts.backward_up_weights(op, layer, rows, &d_up);
        }

        let [d_rows, d_weights] = trip.finish();
        [
            as_partial(groups, expect_kernel(order.combine(&d_rows, None)), x),
            as_partial(groups, expect_kernel(order.dots(&d_weights, &ones)), weights),
        ]
    }
}

/// The fastest implementation for the tokens `x` over all experts.
fn layer_path(op: &MoeOp, x: &Tensor) -> MoePath {
    path(op, x, x.size()[0] as usize * op.router.top_k, op.router.experts)
}

/// The fastest implementation for `copies` token copies like `x`, routed to `experts` experts.
fn path(op: &MoeOp, x: &Tensor, copies: usize, experts: usize) -> MoePath {
    let rule = op.router;
    if !MoePath::has_kernels(rule.experts, x.kind(), x.device()) {
        MoePath::Loop
    } else if copies <= SIZES.small_tile_rows * experts {
        MoePath::SmallTiles
    } else if copies > SIZES.torch_gemm_above * rule.top_k && MoePath::has_torch_gemm(x.device()) {
        MoePath::Torch
    } else {
        MoePath::LargeTiles
    }
}

/// The up and the down projection of the local experts.
fn projections<'w>(op: &'w MoeOp, params: &'w [Weight], dispatch: &'w Dispatch) -> [GroupedLinear<'w>; 2] {
    [&op.experts.up, &op.experts.down].map(|linear| GroupedLinear::new(linear, params, dispatch))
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
    let d_ungated = down.begin_backward(d_y).input_gradient();
    let (d_up, activated) = mlp::activate_backward(expert, up, &d_ungated * sigmoid);
    down.begin_backward(&(d_y * sigmoid)).add_weight_gradients(grads, &activated);
    let d_x = Linear::new(&expert.up, params).backward(grads, x, &d_up);

    let d_sigmoid = (d_ungated * activated).sum_dim_intlist(1, true, wide(x.kind()));
    let d_logit = (d_sigmoid * (sigmoid - sigmoid.square())).to_kind(x.kind());
    d_x + Linear::new(gate, params).backward(grads, x, &d_logit)
}
