//! Cases that generate with a small model of the subject's architecture.

use std::sync::Arc;

use rlhf_checkpoint::routing::Scoring;
use tch::Tensor;

use super::BuiltCase;
use crate::doctor::subject::{Case, Subject};
use crate::fault::{Fault, Result};
use crate::generate::{GenerationRequest, SampleKey, Sampling, TokenizerInfo, generate};
use crate::model::executors::cuda_decode::CAPTURED;
use crate::model::{Dtype, HeadKind, Model};

const VOCABULARY: usize = 256;

/// Replayed steps against eager ones, which launch the same kernels.
pub fn cuda_graph(subject: &Subject) -> BuiltCase<'_> {
    if subject.gpu().is_none() || !CAPTURED.iter().all(|path| path.is_enabled()) {
        return Ok(None);
    }
    let model = small_model(subject, subject.dtype)?;
    Ok((model.has_cuda_decoder() && model.has_cuda_graph()).then(|| generation(subject, model)))
}

/// The cached decoder against whole forward passes. In bf16 the two would soon sample different tokens.
pub fn cpu_decode(subject: &Subject) -> BuiltCase<'_> {
    if subject.gpu().is_some() {
        return Ok(None);
    }
    Ok(Some(generation(subject, small_model(subject, Dtype::F32)?)))
}

/// Two layers with the subject's token mixers, narrow MLPs and a small vocabulary.
fn small_model(subject: &Subject, dtype: Dtype) -> Result<Model> {
    let mut config = subject.config.with_layers(2);
    config.head = HeadKind::Language;
    config.vocab = VOCABULARY;
    config.intermediate = config.intermediate.min(128);
    if config.full_attention_heads.is_some() {
        // One layer for each shape of heads.
        config.windows[1] = None;
    }
    if let Some(delta) = &mut config.delta {
        delta.layers = vec![true, false];
    }
    if let Some(routing) = &mut config.routing {
        routing.width = routing.width.min(128);
        // Other routers have groups and biases of experts.
        if routing.scoring == Scoring::Softmax && config.mlp.is_none() {
            routing.experts = routing.experts.min(2 * routing.top_k);
        }
    }

    let model = Model::noise(&config, dtype, subject.device)?;
    // Both builds of the case need the same weights. Norm weights stay 1.
    let flat = model.flat();
    let random = subject.random_as(dtype.kind(), &flat.size()) / (config.hidden as f64).sqrt();
    flat.shallow_clone().copy_(&random.masked_fill(&flat.eq(1.0), 1.0));
    Ok(model)
}

/// Samples two responses to a prompt; the results are the tokens and their log-probabilities.
fn generation<'s>(subject: &Subject, model: Model) -> Case<'s> {
    let prompts: [Arc<[u32]>; 1] = [(3..6).collect()];
    let sampling =
        Sampling { max_tokens: (subject.tokens as usize / 64).clamp(4, 24), ignore_eos: true, ..Sampling::default() };

    subject.case(move || {
        let key = SampleKey { seed: 0, call: 0, iteration: 0 };
        let request = GenerationRequest::new(&prompts, &[0], 2, &sampling, key);
        let tokenizer = TokenizerInfo { eos: &[], padding_ids: &[], decode: &|_| String::new() };
        let generated = generate(&model, tokenizer, &request, &mut |_| true)?;
        if let Some(reason) = crate::generate::capture_failure()
            && rlhf_kernels::FastPath::CudaGraph.is_enabled()
        {
            return Err(Fault::device(reason));
        }

        let tokens: Vec<i64> = generated.responses.concat().into_iter().map(i64::from).collect();
        Ok(vec![Tensor::from_slice(&tokens), Tensor::from_slice(&generated.logp)])
    })
}
