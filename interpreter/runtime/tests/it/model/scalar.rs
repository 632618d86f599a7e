//! Value and reward heads: values, scores and gradients equal transformers', and their checkpoints round-trip.

use std::path::Path;
use std::sync::Arc;

use rlhf_runtime::batch::TokenBatch;
use rlhf_runtime::model::{Dtype, HeadKind, Model, ScalarPass, ScalarValues, ValuedStates, WeightInit};
use tch::{Kind, Tensor};

use super::checkpoint::{copied, edit_config, edit_weights};
use super::{Expected, Outcome, expected, folder, max_difference, relative_error};

const CLASSIFIERS: [&str; 2] = ["llama-classifier", "qwen2-classifier"];

const INIT: WeightInit = WeightInit { seed: 3, model: "critic" };

fn scalar(dir: &Path) -> Result<Model, Box<dyn std::error::Error>> {
    Ok(Model::load_scalar(dir, Dtype::F32, &INIT)?)
}

#[test]
fn values_and_scores_equal_transformers() -> Outcome {
    for name in CLASSIFIERS {
        let Expected { rows, tensors, .. } = expected(name)?;
        let model = scalar(&folder(name))?;
        for states in [ValuedStates::Before, ValuedStates::After, ValuedStates::All] {
            let scored = model.values(&rows, states);
            let live = ScalarPass::forward(&model, &rows, states).values();
            for values in [scored, live] {
                if states != ValuedStates::After {
                    let error = max_difference(&values.before, &tensors["before"]);
                    assert!(error < 1e-5, "{name}: before {error}");
                }
                if states != ValuedStates::Before {
                    let error = max_difference(&values.after, &tensors["after"]);
                    assert!(error < 1e-5, "{name}: after {error}");
                }
            }
        }
    }
    Ok(())
}

#[test]
fn weight_gradients_match_autograd() -> Outcome {
    for name in CLASSIFIERS {
        let Expected { rows, tensors, .. } = expected(name)?;
        let mut model = scalar(&folder(name))?;
        let grads = ScalarValues {
            before: tensors["weight_before"].shallow_clone(),
            after: tensors["weight_after"].shallow_clone(),
        };
        ScalarPass::forward(&model, &rows, ValuedStates::All).backward(&mut model, &grads);

        let gradient = model.gradient().ok_or("there is a gradient")?;
        for parameter in &model.layout().parameters {
            let expected = &tensors[&format!("grad.{}", parameter.name)];
            let error = relative_error(&parameter.slot.view(gradient), expected);
            assert!(error < 1e-4, "{name}: {} {error}", parameter.name);
        }
    }
    Ok(())
}

#[test]
fn micro_batches_accumulate_the_gradient_of_the_batch() -> Outcome {
    let Expected { rows, tensors, .. } = expected("llama-classifier")?;
    let mut whole = scalar(&folder("llama-classifier"))?;
    let mut split = scalar(&folder("llama-classifier"))?;
    let before = &tensors["weight_before"];
    let after = &tensors["weight_after"];
    let grads = |from: usize, to: usize| {
        let offsets = rows.offsets();
        let low = offsets[from] as i64;
        let high = offsets[to] as i64;
        ScalarValues {
            before: before.narrow(0, low, high - low),
            after: after.narrow(0, from as i64, (to - from) as i64),
        }
    };

    let responses = rows.responses.len();
    ScalarPass::forward(&whole, &rows, ValuedStates::All).backward(&mut whole, &grads(0, responses));
    for prompt in 0..rows.prompts.len() {
        let part = rows.select_prompts(prompt..prompt + 1);
        let first = prompt * rows.group;
        ScalarPass::forward(&split, &part, ValuedStates::All).backward(&mut split, &grads(first, first + rows.group));
    }

    let accumulated = split.gradient();
    let reference = whole.gradient();
    let error = relative_error(accumulated.ok_or("none")?, reference.ok_or("none")?);
    assert!(error < 1e-5, "{error}");
    Ok(())
}

#[test]
fn packed_values_of_long_rows_match_plain_sequences() -> Outcome {
    // Longer than one block of queries, and than the keys whose probabilities are kept.
    let model = scalar(&folder("llama-tied-gqa"))?;
    let ids = |seed: u32, len: u32| -> Vec<u32> { (0..len).map(|i| (i * 7 + seed) % 48).collect() };
    let rows = TokenBatch {
        prompts: vec![Arc::from(ids(1, 20)), Arc::from(ids(2, 3))],
        group: 2,
        responses: vec![ids(3, 200), ids(4, 1), ids(5, 90), ids(6, 2)],
        env_tokens: vec![],
        routing: vec![],
    };

    let values = model.values(&rows, ValuedStates::All);
    let offsets = rows.offsets();
    for (r, response) in rows.responses.iter().enumerate() {
        let prompt = &rows.prompts[r / 2];
        for t in 0..=response.len() {
            let alone = TokenBatch {
                prompts: vec![Arc::from([prompt, &response[..t]].concat())],
                group: 1,
                responses: vec![vec![]],
                env_tokens: vec![],
                routing: vec![],
            };
            let plain = model.values(&alone, ValuedStates::After).after.double_value(&[0]);
            let packed = if t < response.len() {
                values.before.double_value(&[(offsets[r] + t) as i64])
            } else {
                values.after.double_value(&[r as i64])
            };
            if t % 40 == 0 || t == response.len() {
                assert!((plain - packed).abs() < 1e-4, "{r} {t}: {plain} {packed}");
            }
        }
    }
    Ok(())
}

#[test]
fn empty_responses_have_a_score_and_no_token_values() -> Outcome {
    let mut model = scalar(&folder("llama-classifier"))?;
    let rows = TokenBatch {
        prompts: vec![Arc::from([5, 6]), Arc::from([7])],
        group: 1,
        responses: vec![vec![], vec![]],
        env_tokens: vec![],
        routing: vec![],
    };

    let before = ScalarPass::forward(&model, &rows, ValuedStates::Before);
    assert_eq!(before.values().before.size(), [0]);
    let empty = before.values();
    before.backward(&mut model, &empty);
    assert!(model.gradient().is_none());

    assert_eq!(model.values(&rows, ValuedStates::All).after.size(), [2]);
    assert_eq!(model.values(&rows, ValuedStates::All).before.size(), [0]);
    Ok(())
}

#[test]
fn new_scalar_head_is_seeded_and_replaces_the_lm_head() -> Outcome {
    // The head of 48 rows is tied in the first and a tensor of its own in the second.
    for name in ["llama-tied-gqa", "llama-untied-biases"] {
        let language = Model::load(&folder(name), Dtype::F32)?;
        let model = scalar(&folder(name))?;

        let head_len = 24;
        let body_len = model.flat().numel() - head_len;
        let names: Vec<&str> = (model.layout().parameters.iter()).map(|p| p.name.as_str()).collect();
        assert_eq!(names.last(), Some(&"score.weight"));
        assert!(!names.contains(&"lm_head.weight"));
        let part = |m: &Model| m.flat().narrow(0, 0, body_len as i64);
        assert!(part(&model).equal(&part(&language)), "{name}");

        let new_head = &model.weights.head;
        assert_eq!(new_head.size(), [1, 24]);
        // initializer_range of the fixtures is 0.25.
        let std = new_head.std(true).double_value(&[]);
        assert!((0.15..0.35).contains(&std), "{std}");

        assert!(scalar(&folder(name))?.weights.head.equal(new_head));
        let other = WeightInit { seed: 4, ..INIT };
        let other = Model::load_scalar(&folder(name), Dtype::F32, &other)?;
        assert!(!other.weights.head.equal(new_head));
    }
    Ok(())
}

#[test]
fn classifier_save_and_load_round_trip_exactly() -> Outcome {
    for dtype in [Dtype::F32, Dtype::Bf16] {
        let model = Model::load_scalar(&folder("qwen2-classifier"), dtype, &INIT)?;
        let dir = copied("qwen2-classifier")?;
        model.save(dir.path())?;

        let other = WeightInit { seed: 9, ..INIT };
        let reloaded = Model::load_scalar(dir.path(), dtype, &other)?;
        assert!(model.flat().equal(reloaded.flat()));

        let frozen = reloaded.snapshot();
        let Expected { rows, .. } = expected("qwen2-classifier")?;
        let numbers = |m: &Model| m.values(&rows, ValuedStates::After).after;
        assert!(numbers(&frozen).equal(&numbers(&model)));
    }
    Ok(())
}

#[test]
fn bf16_approximates_f32_and_returns_f32_values() -> Outcome {
    let Expected { rows, tensors, .. } = expected("llama-classifier")?;
    let mut half = Model::load_scalar(&folder("llama-classifier"), Dtype::Bf16, &INIT)?;
    let values = half.values(&rows, ValuedStates::All);
    assert_eq!(values.after.kind(), Kind::Float);
    let error = relative_error(&values.after, &tensors["after"]);
    assert!(error < 0.05, "{error}");

    let grads = ScalarValues {
        before: tensors["weight_before"].shallow_clone(),
        after: tensors["weight_after"].shallow_clone(),
    };
    ScalarPass::forward(&half, &rows, ValuedStates::All).backward(&mut half, &grads);
    let gradient = half.gradient().ok_or("there is a gradient")?;
    for parameter in &half.layout().parameters {
        let expected = &tensors[&format!("grad.{}", parameter.name)];
        let error = relative_error(&parameter.slot.view(gradient), expected);
        assert!(error < 0.15, "{} {error}", parameter.name);
    }
    Ok(())
}

#[test]
fn load_rejects_multiple_labels_and_a_missing_lm_head() -> Outcome {
    let refused = |dir: &Path| match scalar(dir) {
        Ok(_) => Err("it should not load"),
        Err(e) => Ok(e.to_string().replace(&dir.display().to_string(), "DIR")),
    };
    let dir = copied("llama-classifier")?;
    edit_config(dir.path(), "\"0\": \"LABEL_0\"", "\"0\": \"a\", \"1\": \"b\"")?;
    assert_eq!(refused(dir.path())?, "`DIR/config.json`: the classifier has 2 labels; a scalar head has 1 output");

    // transformers writes no labels where there are two.
    let dir = copied("llama-classifier")?;
    edit_config(dir.path(), "id2label", "labels")?;
    edit_weights(dir.path(), |tensors| {
        for (name, tensor) in tensors {
            if name == "score.weight" {
                *tensor = Tensor::zeros([2, 24], (Kind::Float, tch::Device::Cpu));
            }
        }
    })?;
    assert_eq!(
        refused(dir.path())?,
        "the classifier in `DIR/model.safetensors` has 2 labels; a scalar head has 1 output"
    );

    let dir = folder("llama-classifier");
    let fault = Model::load(&dir, Dtype::F32).err().ok_or("no head")?;
    let message = fault.to_string().replace(&dir.display().to_string(), "DIR");
    assert_eq!(message, "`DIR` is a LlamaForSequenceClassification, without a language-model head");
    assert!(fault.diagnostic.help.is_some());
    Ok(())
}

#[test]
fn random_initialization_needs_only_a_config() -> Outcome {
    let dir = tempfile::tempdir()?;
    std::fs::copy(folder("qwen2").join("config.json"), dir.path().join("config.json"))?;

    for head in [HeadKind::Language, HeadKind::Scalar] {
        let model = Model::draw(dir.path(), head, Dtype::F32, &INIT)?;
        for parameter in &model.layout().parameters {
            let weight = parameter.slot.view(model.flat());
            let name = &parameter.name;
            match weight.dim() {
                1 => {
                    let constant = f64::from(u8::from(name.ends_with(".weight")));
                    assert!(max_difference(&weight, &weight.full_like(constant)) == 0.0, "{name}");
                }
                _ => {
                    let std = weight.std(true).double_value(&[]);
                    let slack = 5.0 * 0.25 / (2.0 * weight.numel() as f64).sqrt();
                    assert!((std - 0.25).abs() < slack, "{name}: {std}");
                }
            }
        }

        let again = Model::draw(dir.path(), head, Dtype::F32, &INIT)?;
        assert!(again.flat().equal(model.flat()));
        let half = Model::draw(dir.path(), head, Dtype::Bf16, &INIT)?;
        assert!(half.flat().equal(&model.flat().to_kind(Kind::BFloat16)));
        let other = WeightInit { seed: 4, ..INIT };
        let other = Model::draw(dir.path(), head, Dtype::F32, &other)?;
        assert!(!other.flat().equal(model.flat()));
    }
    Ok(())
}
