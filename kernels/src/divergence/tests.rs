//! Compares the kernel with libtorch's autograd in f64.

use super::Operation::*;
use super::*;
use crate::variant::trials::numbers;

const OPERATIONS: [Operation; 16] =
    [Neg, Abs, Square, Sqrt, Exp, Log, Softplus, Relu, Stop, Add, Sub, Mul, Div, Min, Max, Clamp];
const PLAIN: LogitTransform = LogitTransform { cap: None, temperature: 1.0 };
const CAPPED: LogitTransform = LogitTransform { cap: Some(5.0), temperature: 0.7 };

/// The steps 0 to 2 are p, q and a positive number per token. The operations follow.
fn formula(operations: &[(Operation, &[usize])]) -> Vec<Step> {
    let applied = operations.iter().map(|(operation, args)| Step::Apply(*operation, args.to_vec()));
    [Step::Logp(0), Step::Logp(1), Step::Scalar(0)].into_iter().chain(applied).collect()
}

fn kl() -> Vec<Step> {
    formula(&[(Exp, &[0]), (Sub, &[0, 1]), (Mul, &[3, 4]), (Mul, &[5, 2])])
}

/// The logits of p and q, and the numbers per token.
fn inputs(tokens: i64, vocabulary: i64, spread: f64) -> [Tensor; 3] {
    let [p, q] = [1, 2].map(|seed| numbers(seed, &[tokens, vocabulary]) * spread);
    [p, q, numbers(3, &[tokens]).abs() + 0.5].map(|input| input.to_kind(Kind::Float))
}

/// The sums, and their gradients by each input.
fn fused(steps: &[Step], [p, q, scalar]: &[Tensor; 3], transform: LogitTransform) -> Vec<Tensor> {
    let logits = [p, q].map(|values| Logits { values: values.copy(), transform, has_gradient: true });
    let sums = sum(steps, logits.into(), &[Scalars { values: scalar.copy(), has_gradient: true }]);
    [sums.values].into_iter().chain(sums.d_logits.into_iter().chain(sums.d_scalars).flatten()).collect()
}

/// [`fused`] by autograd.
fn reference(steps: &[Step], inputs: &[Tensor; 3], transform: LogitTransform) -> Vec<Tensor> {
    let leaves = inputs.each_ref().map(|input| input.to_kind(Kind::Double).set_requires_grad(true));
    let mut values: Vec<Tensor> = vec![];
    for step in steps {
        values.push(match step {
            Step::Logp(model) => {
                let logits = &leaves[*model];
                let capped = transform.cap.map_or(logits.shallow_clone(), |cap| (logits / cap).tanh() * cap);
                (capped / transform.temperature).log_softmax(1, None)
            }
            Step::Scalar(_) => leaves[2].unsqueeze(1).expand_as(&leaves[0]),
            Step::Apply(operation, args) => apply(*operation, [0, 1, 2].map(|at| &values[args[at % args.len()]])),
        });
    }

    let sums = values[steps.len() - 1].sum_dim_intlist(1, false, None);
    leaves.iter().fold(sums.sum(None), |loss, leaf| loss + leaf.sum(None) * 0.0).backward();
    [sums.detach()].into_iter().chain(leaves.iter().map(Tensor::grad)).collect()
}

fn apply(operation: Operation, [a, b, c]: [&Tensor; 3]) -> Tensor {
    match operation {
        Neg => -a,
        Abs => a.abs(),
        Square => a.square(),
        Sqrt => a.sqrt(),
        Exp => a.exp(),
        Log => a.log(),
        Softplus => -(-a).log_sigmoid(),
        Relu => a.relu(),
        Stop => a.detach(),
        Add => a + b,
        Sub => a - b,
        Mul => a * b,
        Div => a / b,
        Min => a.minimum(b),
        Max => a.maximum(b),
        Clamp => a.clamp_tensor(Some(b), Some(c)),
    }
}

fn assert_matches_reference(steps: &[Step], inputs: &[Tensor; 3], transform: LogitTransform) {
    let outputs = fused(steps, inputs, transform).into_iter().zip(reference(steps, inputs, transform));
    for (index, (ours, exact)) in outputs.enumerate() {
        let error = (ours - &exact).abs().max().double_value(&[]);
        let bound = 2e-5 * exact.abs().max().double_value(&[]) + 1e-6;
        assert!(error <= bound, "output {index} of {steps:?} with {transform:?} is off by {error:e}");
    }
}

/// Σ p · operation(…), where the first operand is p − q, or e^(p − q) if it has to be positive.
fn weighted(operation: Operation) -> Vec<Step> {
    let args: &[usize] = match operation {
        Sqrt | Log => &[4],
        Add | Sub | Mul | Div => &[3, 2],
        Min | Max => &[0, 1],
        Clamp => &[3, 5, 2],
        _ => &[3],
    };
    formula(&[(Sub, &[0, 1]), (Exp, &[3]), (Neg, &[2]), (operation, args), (Exp, &[0]), (Mul, &[6, 7])])
}

#[test]
fn divergence_matches_autograd_for_every_operation() {
    for operation in OPERATIONS {
        for (vocabulary, transform) in [(5, PLAIN), (128, CAPPED), (1001, PLAIN)] {
            assert_matches_reference(&weighted(operation), &inputs(3, vocabulary, 3.0), transform);
        }
    }
}

#[test]
fn divergence_matches_autograd_where_the_models_tie() {
    let [p, _, scalar] = inputs(3, 300, 3.0);
    let tied = [p.copy(), p, scalar];
    for operation in OPERATIONS {
        assert_matches_reference(&weighted(operation), &tied, PLAIN);
    }
    assert_eq!(fused(&kl(), &tied, PLAIN)[0].abs().max().double_value(&[]), 0.0);
}

#[test]
fn divergence_matches_autograd_on_a_real_vocabulary() {
    for spread in [1.0, 12.0, 60.0] {
        assert_matches_reference(&kl(), &inputs(2, 151_936, spread), PLAIN);
    }
}

#[test]
fn divergence_of_a_row_ignores_the_other_rows() {
    let inputs = inputs(70, 1001, 8.0);
    let together = fused(&kl(), &inputs, CAPPED);
    for row in [0, 32, 33, 69] {
        let alone = fused(&kl(), &inputs.each_ref().map(|input| input.narrow(0, row, 1)), CAPPED);
        assert!(alone.iter().zip(&together).all(|(alone, together)| alone.equal(&together.narrow(0, row, 1))));
    }
}

#[test]
fn divergence_keeps_a_nan() {
    let inputs = inputs(2, 200, 3.0);
    let _ = inputs[0].get(1).get(7).fill_(f64::NAN);
    for operation in OPERATIONS {
        let sums = fused(&weighted(operation), &inputs, PLAIN).remove(0);
        assert!(sums.double_value(&[0]).is_finite() && sums.double_value(&[1]).is_nan(), "{operation:?}");
    }
}
