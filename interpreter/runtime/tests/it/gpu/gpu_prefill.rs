//! Prefill that continues cached sequences on a GPU: replies of environments, recomputation, and shared prefixes of prompts.

use rlhf_plan::logits::LogitsExchange;
use rlhf_runtime::batch::EnvTokens;
use rlhf_runtime::fault::Fault;
use rlhf_runtime::generate::{EngineLoad, Environment, GenerationProgress, Observation, Turn, generate_episodes};

use super::sharded_decoding::on_gpus;
use super::*;
use crate::generate::session::{Edit, converse, document};

/// Whether this process has two GPUs, and the sizes at which tiny models have several pages, chunks and passes.
fn has_small_gpus() -> bool {
    has_gpus_with(&[("RLHF_GPU_COUNT", "2"), ("RLHF_TEST_SIZES", "small")])
}

/// A generation call, whose turns all have the same length.
pub(super) struct Scenario {
    pub prompts: Vec<Arc<[u32]>>,
    pub group: usize,
    pub turn_tokens: usize,
    pub max_tokens: usize,
    /// The length of each reply of an episode. Without any, the call has no environment.
    pub replies: Vec<u32>,
    /// Polls by which each episode's observations arrive earlier than those of the episode before it.
    pub delay: usize,
    pub cache: CacheSize,
}

/// The environment of a scenario.
struct Scripted<'s> {
    scenario: &'s Scenario,
    /// Observations with their remaining polls and their episodes.
    pending: Vec<(usize, usize, Observation)>,
    env_tokens: Vec<Vec<EnvTokens>>,
}

/// The sequences of a call, the log-probabilities with which they were sampled, and the call's last progress.
pub(super) struct Played {
    pub rows: TokenBatch,
    pub logp: Vec<f32>,
    pub routing: Vec<Vec<i64>>,
    pub progress: GenerationProgress,
}

impl Scripted<'_> {
    fn send(&mut self, episode: usize, observation: Observation) {
        let polls = (self.env_tokens.len() - 1 - episode) * self.scenario.delay;
        self.pending.push((polls, episode, observation));
    }
}

impl Environment for Scripted<'_> {
    fn max_episodes(&self) -> Option<usize> {
        None
    }

    fn reset(&mut self, episode: usize) {
        let prompt = &self.scenario.prompts[episode / self.scenario.group];
        self.send(episode, Observation::Prompt(prompt.to_vec()));
    }

    fn step(&mut self, episode: usize, turn: Turn) {
        let earlier = self.env_tokens[episode].len();
        let Some(len) = self.scenario.replies.get(earlier) else {
            return self.send(episode, Observation::Over);
        };

        let tokens = ids(turn.tokens[0], *len);
        self.send(episode, Observation::Reply(tokens.clone()));
        let before = (earlier + 1) * self.scenario.turn_tokens;
        self.env_tokens[episode].push(EnvTokens { thread: 0, before, tokens });
    }

    fn pause(&mut self, _: usize) {
        unreachable!("these calls have no slices")
    }

    fn observations(&mut self, _: EngineLoad) -> Result<Vec<(usize, Observation)>, Fault> {
        let due = self.pending.extract_if(.., |(polls, ..)| *polls == 0);
        let due = due.map(|(_, episode, observation)| (episode, observation)).collect();
        self.pending.iter_mut().for_each(|(polls, ..)| *polls -= 1);
        Ok(due)
    }
}

impl Scenario {
    /// Two episodes whose prompts share 10 tokens. One reply fits the rows of a step, and the other has two chunks.
    pub fn episodes() -> Scenario {
        let prompt = |seed| [ids(1, 10), ids(seed, seed)].concat().into();
        Scenario {
            prompts: vec![prompt(2), prompt(7)],
            group: 1,
            turn_tokens: 2,
            max_tokens: 7,
            replies: vec![11, 1],
            delay: 0,
            cache: CacheSize::UNLIMITED,
        }
    }

    /// Responses of one turn whose prompts share 10 tokens. The last is long, so that the small pool holds the others together.
    fn single_turn() -> Scenario {
        let prompt = |seed| [ids(1, 10), ids(seed, seed)].concat().into();
        Scenario { prompts: vec![prompt(2), prompt(1), prompt(50)], replies: vec![], ..Scenario::episodes() }
    }

    pub fn play(&self, model: &Model) -> Result<Played, Fault> {
        // An environment brings its own prompts. Those of the request only bound the small pool.
        let bounds = vec![Arc::from(ids(0, 100)); self.prompts.len()];
        let request = GenerationRequest {
            first_samples: &[],
            slices: &[],
            prompts: if self.replies.is_empty() { &self.prompts } else { &bounds },
            rows: &Vec::from_iter(0..self.prompts.len() as u64),
            group: self.group,
            sampling: &Sampling {
                max_tokens: self.max_tokens,
                stop: vec!["x".repeat(self.turn_tokens)],
                ..Sampling::default()
            },
            key: SampleKey { seed: 11, call: 5, iteration: 2 },
            max_rows: MAX_ROWS,
            cache: self.cache,
            routing: Some(RoutingDetail::Experts),
        };
        let tokenizer = TokenizerInfo { eos: &[], padding_ids: &[], decode: &|ids| "x".repeat(ids.len()) };
        let mut environment =
            Scripted { scenario: self, pending: vec![], env_tokens: vec![vec![]; self.prompts.len() * self.group] };

        let mut progress = GenerationProgress::default();
        let poll = &mut |current| {
            progress = current;
            true
        };
        let generated = if self.replies.is_empty() {
            generate(model, tokenizer, &request, poll)?
        } else {
            generate_episodes(model, tokenizer, &request, &mut environment, poll, &|_| {})?
        };

        let rows = TokenBatch {
            prompts: self.prompts.clone(),
            group: self.group,
            responses: generated.responses,
            env_tokens: environment.env_tokens,
            routing: vec![],
        };
        Ok(Played { rows, logp: generated.logp, routing: generated.routing, progress })
    }
}

impl Played {
    /// The relative difference from the log-probabilities that `model` gives the whole sequences.
    fn difference(&self, model: &Model) -> f64 {
        let scored = model.score(&self.rows, 1.0, false).logp;
        relative_error(&Tensor::from_slice(&self.logp), &scored)
    }
}

#[test]
fn slow_prefill_of_replies_and_shared_prefixes_matches_the_cpu() -> Outcome {
    if !has_small_gpus() {
        return Ok(());
    }

    // With all experts selected, rounding cannot change the routing.
    let all_experts: &[_] = &[("num_experts_per_tok", 4)];
    for (name, changes, dtype, tolerance) in [
        ("gemma2", &[][..], Dtype::F32, 1e-4),
        ("gpt2", &[], Dtype::F32, 1e-4),
        ("qwen3-5", &[], Dtype::F32, 1e-4),
        ("gpt-oss", &[], Dtype::F32, 1e-4),
        ("deepseek-v3", &[], Dtype::F32, 1e-4),
        ("gemma4", &[], Dtype::F32, 1e-4),
        ("gemma4-unified", &[], Dtype::F32, 1e-4),
        ("qwen4-moe", &[], Dtype::F32, 1e-4),
        // FlashAttention, with and without a window.
        ("qwen3", &[], Dtype::Bf16, 0.03),
        ("gpt-oss", all_experts, Dtype::Bf16, 0.03),
        // The fused DeltaNet kernels.
        ("qwen3-5", &[], Dtype::Bf16, 0.06),
    ] {
        let gpu = model_with(name, dtype, on(GPU), changes)?;
        let cpu = model_with(name, dtype, on(Device::Cpu), changes)?;
        for scenario in [Scenario::episodes(), Scenario::single_turn()] {
            let error = scenario.play(&gpu)?.difference(&cpu);
            assert!(error < tolerance, "{name} in {dtype:?}: {error}");
        }
    }
    Ok(())
}

#[test]
fn slow_delays_and_preemption_change_an_episode_only_by_rounding() -> Outcome {
    if !has_small_gpus() {
        return Ok(());
    }
    for (name, small_pool) in [("qwen3", 54), ("qwen3-5", 54), ("deepseek-v3", 54), ("gemma3", 54), ("qwen4-exp", 54)] {
        let model = model(name, Dtype::F32, GPU)?;
        let plain = Scenario::episodes().play(&model)?;
        // The smaller pool admits both episodes, and their replies then exceed it.
        for (delay, tokens) in [(4, usize::MAX), (1, small_pool)] {
            let mut scenario = Scenario::episodes();
            scenario.delay = delay;
            scenario.cache.tokens = tokens;
            let played = scenario.play(&model)?;
            assert_eq!(played.progress.recomputed > 0, tokens < usize::MAX, "{name}");
            assert_eq!(played.rows, plain.rows, "{name}");
            assert!(played.difference(&model) < 1e-4, "{name}");
        }
    }
    Ok(())
}

#[test]
fn slow_session_on_a_gpu_prefills_from_the_last_shared_page() -> Outcome {
    if !has_small_gpus() {
        return Ok(());
    }

    let page = 2;
    for name in ["gemma3", "deepseek-v3", "gemma4", "qwen3-5", "qwen4-exp"] {
        let gpu = model(name, Dtype::F32, GPU)?;
        let cpu = model(name, Dtype::F32, Device::Cpu)?;
        let exchanges = converse(&gpu, &document()[..21], &[9, 4, 30])?;
        for exchange in &exchanges {
            exchange.assert_matches_fresh_call(&cpu, 1e-3, name)?;
        }

        // A recurrent state is computed again once, and from then on continues from the snapshot of the turn before.
        let is_recurrent = gpu.config.delta.is_some();
        for pair in exchanges[1..].windows(2).filter(|pair| !matches!(pair[1].edit, Edit::Clear(_))) {
            let repeated = if is_recurrent { pair[0].prefilled } else { 0 };
            assert!(pair[1].prefilled < pair[1].new_tokens + repeated + page, "{name}: {:?}", pair[1].edit);
        }
        assert!(exchanges[3].prefilled < 21, "{name}");
    }
    Ok(())
}

#[test]
fn sharded_models_prefill_replies_and_shared_prefixes() -> Outcome {
    if !has_small_gpus() {
        return Ok(());
    }
    for (name, layout) in [
        ("qwen3", "t2sp"),
        ("qwen3-5", "p2"),
        ("deepseek-v3", "t2"),
        ("gemma3", "p2"),
        ("qwen4-exp", "t2sp"),
        ("qwen4-moe", "p2"),
    ] {
        let differences = on_gpus(layout, LogitsExchange::AllToAll, |part| {
            let played = Scenario::episodes().play(&model_with(name, Dtype::F32, part.clone(), &[])?)?;
            Ok(played.difference(&model(name, Dtype::F32, Device::Cpu)?))
        })?;
        for error in differences {
            assert!(error < 1e-4, "{name} under {layout}: {error}");
        }
    }
    Ok(())
}

#[test]
fn slow_prefill_of_a_reply_takes_one_chunk_and_no_decode_step() -> Outcome {
    if !has_gpu() {
        return Ok(());
    }

    let size = [("num_hidden_layers", 1), ("max_position_embeddings", 512)];
    let model = model_with("mistral-window", Dtype::F32, on(GPU), &size)?;
    let scenario = Scenario { group: 4, turn_tokens: 8, max_tokens: 60, replies: vec![64; 4], ..Scenario::episodes() };
    // Eight episodes decode five turns together.
    assert_eq!(scenario.play(&model)?.progress.steps, 5 * 8 + 8 * 4);
    Ok(())
}
