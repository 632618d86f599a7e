//! Every family against transformers' numbers on a tiny checkpoint of its own: `tests/reference/family_parity.py`.

use std::fs;

use rlhf_runtime::batch::TokenBatch;
use rlhf_runtime::model::{Checkpoint, Config, Dtype, LivePass, Model, parameter_count};
use tch::{Kind, Tensor};

use super::{FAMILIES, Outcome, fixture, folder, max_difference, relative_error};

#[test]
fn save_reproduces_the_loaded_tensors_in_every_family() -> Outcome {
    for &name in FAMILIES {
        let model = Model::load(&folder(name), Dtype::F32)?;
        let dir = tempfile::tempdir()?;
        match model.config.composite {
            Some(_) => Checkpoint::open(&folder(name), None)?
                .weight_files(&model.config, Dtype::F32, 1)?
                .write_all(dir.path(), &model)?,
            None => model.save(dir.path())?,
        }

        let read = |dir: &std::path::Path| -> Result<Vec<(String, Tensor)>, tch::TchError> {
            let mut tensors = Tensor::read_safetensors(dir.join("model.safetensors"))?;
            tensors.sort_by(|a, b| a.0.cmp(&b.0));
            Ok(tensors)
        };
        let original = read(&folder(name))?;
        let saved = read(dir.path())?;
        let names = |t: &[(String, Tensor)]| t.iter().map(|(n, _)| n.clone()).collect::<Vec<_>>();
        assert_eq!(names(&saved), names(&original), "{name}");
        for ((tensor, a), (_, b)) in saved.iter().zip(&original) {
            assert!(a.size() == b.size() && a.equal(b), "{name}: {tensor}");
        }

        fs::copy(folder(name).join("config.json"), dir.path().join("config.json"))?;
        let reloaded = Model::load(dir.path(), Dtype::F32)?;
        assert!(reloaded.flat().equal(model.flat()), "{name}");
        let count = parameter_count(&Config::load(&folder(name))?);
        assert_eq!(count, model.flat().numel() as u64);
    }
    Ok(())
}

#[test]
fn packed_scores_match_plain_sequences_in_every_family() -> Outcome {
    let ids = |seed: u32, len: u32| -> Vec<u32> { (0..len).map(|i| (seed * 31 + i * i * 7 + i) % 48).collect() };
    for &name in FAMILIES {
        let case = fixture(name)?;
        let rows = TokenBatch {
            prompts: vec![ids(1, 30).into(), ids(2, 3).into()],
            group: 2,
            responses: vec![ids(3, 20), ids(4, 2), ids(5, 1), ids(6, 33)],
            env_tokens: vec![],
            routing: vec![],
        };
        let scored = case.model.score(&rows, 1.0, false).logp;

        let mut start = 0;
        for (i, response) in rows.responses.iter().enumerate() {
            let prompt = &rows.prompts[i / 2];
            let whole = [prompt, response.as_slice()].concat();
            let logp = case.model.forward_logits(&whole).log_softmax(-1, Kind::Float).narrow(
                0,
                prompt.len() as i64 - 1,
                response.len() as i64,
            );
            let targets: Vec<i64> = response.iter().map(|&t| i64::from(t)).collect();
            let chosen = logp.gather(1, &Tensor::from_slice(&targets).unsqueeze(1), false);
            let packed = scored.narrow(0, start, response.len() as i64);
            let error = max_difference(&packed, &chosen.squeeze_dim(1));
            assert!(error < 1e-4, "{name}: {error}");
            start += response.len() as i64;
        }
    }
    Ok(())
}

#[test]
fn load_balancing_loss_and_gradient_match_transformers() -> Outcome {
    for name in ["mixtral", "qwen3-moe", "qwen3-5-moe", "gpt-oss", "qwen4-moe"] {
        let mut case = fixture(name)?;
        let routing = case.model.config.routing.as_mut().ok_or("has experts")?;
        routing.balance = 0.5;
        let (first, rest) = case.sequence.split_first().ok_or("a sequence")?;
        let rows = TokenBatch {
            prompts: vec![vec![*first].into()],
            group: 1,
            responses: vec![rest.to_vec()],
            env_tokens: vec![],
            routing: vec![],
        };

        let live = LivePass::forward(&case.model, &rows, 1.0, false);
        let balance = live.router_stats().and_then(|router_stats| router_stats.balance()).ok_or("has experts")?;
        let expected = case.expected["balance"].double_value(&[0]);
        assert!((balance - expected).abs() < 1e-5, "{balance} {expected}");

        let zeros = Tensor::zeros([rest.len() as i64], tch::kind::FLOAT_CPU);
        live.backward(&mut case.model, &zeros, None);
        let gradient = case.model.gradient().ok_or("there is a gradient")?;
        for parameter in &case.model.layout().parameters {
            if let Some(expected) = case.expected.get(&format!("balance.{}", parameter.name)) {
                let error = relative_error(&(parameter.stored(gradient) * 2.0), expected);
                assert!(error < 1e-4, "{name}: {} {error}", parameter.name);
            }
        }
    }
    Ok(())
}

#[test]
fn bf16_approximates_f32_in_every_family() -> Outcome {
    for &name in FAMILIES {
        let mut case = fixture(name)?;
        let mut half = Model::load(&folder(name), Dtype::Bf16)?;

        // Experts are chosen by rounded probabilities, so tokens between two experts differ by more.
        let bound = if case.model.config.routing.is_some() { 0.6 } else { 0.2 };
        let error =
            relative_error(&half.score(&case.rows, 1.0, false).logp, &case.model.score(&case.rows, 1.0, false).logp);
        assert!(error < bound, "{name}: {error}");

        let weight = &case.expected["weight"];
        LivePass::forward(&case.model, &case.rows, 1.0, false).backward(&mut case.model, weight, None);
        LivePass::forward(&half, &case.rows, 1.0, false).backward(&mut half, weight, None);
        let bf16_gradient = half.gradient().ok_or("none")?;
        let f32_gradient = case.model.gradient().ok_or("none")?;
        let error = relative_error(bf16_gradient, f32_gradient);
        assert!(error < bound, "{name}: gradient {error}");
    }
    Ok(())
}

#[test]
fn fixtures_cover_every_family() -> Outcome {
    let mut configs = String::new();
    for name in super::FIXTURES.iter().chain(FAMILIES) {
        configs += &fs::read_to_string(folder(name).join("config.json"))?;
    }

    for family in rlhf_checkpoint::families::FAMILIES {
        let class = family.architecture;
        assert!(
            configs.contains(&format!("\"{class}\"")),
            "{class} needs an entry in tests/reference/family_parity.py and in family_fixtures/mod.rs"
        );
    }
    Ok(())
}
