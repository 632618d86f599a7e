//! Logits, scores, gradients and optimizer steps equal those computed by transformers and PyTorch.

use rlhf_runtime::model::{AdamW, Dtype, LivePass};
use tch::Tensor;

use super::{FAMILIES, FIXTURES, Outcome, TEMPERATURE, fixture, load_nearest, max_difference, relative_error};

#[test]
fn logits_equal_transformers() -> Outcome {
    for name in FIXTURES.iter().chain(FAMILIES) {
        let case = fixture(name)?;
        let error = max_difference(&case.model.forward_logits(&case.sequence), &case.expected["logits"]);
        assert!(error < 2e-4, "{name}: {error}");
    }
    Ok(())
}

#[test]
fn scores_at_a_temperature_equal_transformers() -> Outcome {
    for name in FIXTURES.iter().chain(FAMILIES) {
        let case = fixture(name)?;
        let scores = case.model.score(&case.rows, TEMPERATURE, true);
        let error = max_difference(&scores.logp, &case.expected["logp"]);
        assert!(error < 1e-4, "{name}: logp {error}");
        let entropy = scores.entropy.ok_or("entropy was asked for")?;
        let error = max_difference(&entropy, &case.expected["entropy"]);
        assert!(error < 1e-4, "{name}: entropy {error}");
    }
    Ok(())
}

#[test]
fn weight_gradients_match_autograd() -> Outcome {
    for name in FIXTURES.iter().chain(FAMILIES) {
        let mut case = fixture(name)?;
        let live = LivePass::forward(&case.model, &case.rows, TEMPERATURE, true);
        live.backward(&mut case.model, &case.expected["weight"], Some(&case.expected["weight_entropy"]));

        let gradient = case.model.gradient().ok_or("there is a gradient")?;
        for parameter in &case.model.layout().parameters {
            let expected = match parameter.stack.as_ref().filter(|stack| stack.is_required) {
                Some(stack) => case.expected[&format!("grad.{}", stack.name)].get(stack.index as i64),
                None => case.expected[&format!("grad.{}", parameter.name)].shallow_clone(),
            };
            let error = relative_error(&parameter.stored(gradient), &expected);
            assert!(error < 1e-4, "{name}: {} {error}", parameter.name);
        }
    }
    Ok(())
}

#[test]
fn adamw_steps_with_clipping_match_pytorch() -> Outcome {
    for name in FIXTURES {
        let mut case = fixture(name)?;
        let mut adamw = AdamW::new(&case.model, (0.9, 0.95), 1e-4, 0.1);
        for step in 0..2 {
            let live = LivePass::forward(&case.model, &case.rows, TEMPERATURE, true);
            live.backward(&mut case.model, &case.expected["weight"], Some(&case.expected["weight_entropy"]));
            let norm = adamw.step(&mut case.model, 1e-3, Some(1.0));
            if step == 0 {
                let expected = case.expected["norm"].double_value(&[0]);
                assert!((norm / expected - 1.0).abs() < 1e-5, "{name}: {norm} {expected}");
            }
        }

        for parameter in &case.model.layout().parameters {
            let expected = &case.expected[&format!("after.{}", parameter.name)];
            let error = max_difference(&parameter.slot.view(case.model.flat()), expected);
            assert!(error < 1e-6, "{name}: {} {error}", parameter.name);
        }
    }
    Ok(())
}

#[test]
fn bf16_approximates_f32_and_master_weights_accumulate_small_steps() -> Outcome {
    let mut case = fixture("llama-tied-gqa")?;
    let mut half = load_nearest("llama-tied-gqa", Dtype::Bf16)?;
    let error =
        max_difference(&half.score(&case.rows, 1.0, false).logp, &case.model.score(&case.rows, 1.0, false).logp);
    assert!(error < 0.2, "{error}");

    let weight = &case.expected["weight"];
    LivePass::forward(&case.model, &case.rows, 1.0, false).backward(&mut case.model, weight, None);
    LivePass::forward(&half, &case.rows, 1.0, false).backward(&mut half, weight, None);
    let bf16_gradient = half.gradient().ok_or("none")?;
    let f32_gradient = case.model.gradient().ok_or("none")?;
    let error = relative_error(bf16_gradient, f32_gradient);
    assert!(error < 0.1, "{error}");

    // Each step is below half a unit in the last place of most weights; a hundred of them are not.
    let before = half.flat().copy();
    let mut adamw = AdamW::new(&half, (0.0, 0.0), 1e-8, 0.0);
    let gradient = half.gradient().ok_or("none")?.sign();
    for _ in 0..100 {
        let mut fresh = half.gradient().ok_or("none")?.shallow_clone();
        fresh.copy_(&gradient);
        adamw.step(&mut half, 1e-4, None);
    }

    let moved: Tensor = before - half.flat();
    let error = max_difference(&moved, &(gradient * 0.01));
    assert!(error < 0.005, "{error}");
    Ok(())
}
