//! Multi-turn episodes under continuous batching: whenever the environment answers, sampling agrees with scoring.

use rlhf_kernels::attention::PAGE;
use rlhf_runtime::batch::{EnvTokens, TokenBatch};
use rlhf_runtime::generate::{
    CacheSize, EngineLoad, Environment, GenerationProgress, Observation, Turn, generate_episodes,
};
use rlhf_runtime::model::{LivePass, RoutingDetail};

use super::*;

const GROUP: usize = 3;
const TOKENIZER: TokenizerInfo = TokenizerInfo { eos: &[2, 3, 4, 5, 6, 7], padding_ids: &[], decode: &letters };

/// An environment that replies twice, depending on the response, each time after some polls.
struct Echo {
    prompts: Vec<Arc<[u32]>>,
    /// The delay of every observation, in polls, is below this.
    delay_bound: usize,
    /// Observations with their remaining polls and their episodes.
    pending: Vec<(usize, usize, Observation)>,
    env_tokens: Vec<Vec<EnvTokens>>,
}

impl Environment for Echo {
    fn max_episodes(&self) -> Option<usize> {
        (self.delay_bound > 1).then_some(5)
    }

    fn reset(&mut self, episode: usize) {
        self.pending.push((
            episode * 7 % self.delay_bound,
            episode,
            Observation::Prompt(self.prompts[episode / GROUP].to_vec()),
        ));
    }

    fn step(&mut self, episode: usize, turn: Turn) {
        let tokens: Vec<u32> = (0..turn.tokens[0] % 37).collect();
        let mut observation = Observation::Over;
        if self.env_tokens[episode].len() < 2 && turn.room >= Some(tokens.len()) {
            let before = self.env_tokens[episode].last().map_or(0, |env_tokens| env_tokens.before) + turn.tokens.len();
            observation = Observation::Reply(tokens.clone());
            self.env_tokens[episode].push(EnvTokens { thread: 0, before, tokens });
        }
        self.pending.push(((episode + turn.tokens.len()) % self.delay_bound, episode, observation));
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

fn within_pages(progress: GenerationProgress) -> bool {
    assert!(
        progress.cached.capacity <= progress.cached.tokens + progress.cached.sequences * (PAGE - 1),
        "{progress:?}"
    );
    true
}

fn play(model: &Model, max_rows: usize, delay_bound: usize) -> Result<(TokenBatch, Vec<f32>), Fault> {
    play_within(model, max_rows, delay_bound, usize::MAX)
}

/// Plays the episodes with a KV cache of the given size in tokens.
fn play_within(
    model: &Model,
    max_rows: usize,
    delay_bound: usize,
    tokens: usize,
) -> Result<(TokenBatch, Vec<f32>), Fault> {
    let prompts = prompts(&[&[5, 9, 31], &[17; 33], &[40]]);
    let sampling = &Sampling { max_tokens: 30, ..Sampling::default() };
    let request = GenerationRequest {
        first_samples: &[],
        slices: &[],
        prompts: &prompts,
        rows: &[0, 1, 7],
        group: GROUP,
        sampling,
        key: KEY,
        max_rows,
        cache: CacheSize { tokens, ..CacheSize::UNLIMITED },
        routing: Some(RoutingDetail::Experts),
    };

    let mut echo = Echo { prompts: prompts.clone(), delay_bound, pending: vec![], env_tokens: vec![vec![]; 9] };
    let Generated { responses, logp, routing, .. } =
        generate_episodes(model, TOKENIZER, &request, &mut echo, &mut within_pages, &|_| {})?;
    let routing = routing.into_iter().map(Into::into).collect();
    Ok((TokenBatch { prompts, group: GROUP, responses, env_tokens: echo.env_tokens, routing }, logp))
}

#[test]
fn slow_episodes_are_invariant_to_delays_batch_size_and_preemption() -> Outcome {
    for name in ["qwen2", "gemma3", "smollm3", "gpt2", "mixtral", "ministral3", "qwen3-5", "gemma4", "qwen4-moe"] {
        let model = load(name, Dtype::F32)?;
        let (rows, logp) = play(&model, MAX_ROWS, 1)?;
        assert!(rows.env_tokens.iter().any(|env_tokens| env_tokens.len() == 2), "{name}");

        for (max_rows, delay_bound) in [(3, 1), (3, 9), (6, 4)] {
            assert_eq!(play(&model, max_rows, delay_bound)?, (rows.clone(), logp.clone()), "{name}");
        }
        for (pages, delay_bound) in [(0, 4), (4, 1), (5, 9), (7, 4)] {
            let bounded = play_within(&model, 6, delay_bound, pages * PAGE)?;
            assert_eq!(bounded, (rows.clone(), logp.clone()), "{name} in {pages} pages");
        }
        assert_eq!(play(&load(name, Dtype::F64)?, 6, 4)?.0, rows, "{name} without a cache");

        let scored = Vec::<f32>::try_from(model.score(&rows, 1.0, false).logp)?;
        assert_eq!(scored.len(), logp.len());
        assert!(scored.iter().zip(&logp).all(|(a, b)| (a - b).abs() < 1e-4), "{name}");
    }
    Ok(())
}

#[test]
fn routing_of_preempted_episodes_matches_a_training_pass() -> Outcome {
    let model = load("mixtral", Dtype::F32)?;
    let (mut rows, _) = play_within(&model, 6, 4, 4 * PAGE)?;
    let drift = |rows: &TokenBatch| LivePass::forward(&model, rows, 1.0, false).router_stats()?.drift(&model.groups);
    assert_eq!(drift(&rows), Some(0.0));

    rows.responses.iter_mut().for_each(|tokens| tokens.reverse());
    assert!(drift(&rows) > Some(0.5));
    Ok(())
}

/// An environment that gives episode 0 one long reply, and ends every other turn's episode.
struct OneLongReply {
    reply: Option<Vec<u32>>,
    pending: Vec<(usize, Observation)>,
}

impl Environment for OneLongReply {
    fn max_episodes(&self) -> Option<usize> {
        None
    }

    fn reset(&mut self, episode: usize) {
        self.pending.push((episode, Observation::Prompt(vec![5, 9])));
    }

    fn step(&mut self, episode: usize, _: Turn) {
        let reply = self.reply.take_if(|_| episode == 0);
        self.pending.push((episode, reply.map_or(Observation::Over, Observation::Reply)));
    }

    fn pause(&mut self, _: usize) {
        unreachable!("these calls have no slices")
    }

    fn observations(&mut self, _: EngineLoad) -> Result<Vec<(usize, Observation)>, Fault> {
        Ok(std::mem::take(&mut self.pending))
    }
}

#[test]
fn chunked_prefill_of_a_long_reply_alternates_with_decoding() -> Outcome {
    let mut model = load("mistral-window", Dtype::F32)?;
    model.config.positions = 4096;
    let request = GenerationRequest {
        first_samples: &[],
        slices: &[],
        prompts: &prompts(&[&[5, 9]]),
        rows: &[0],
        group: 8,
        sampling: &Sampling::default(),
        key: KEY,
        max_rows: MAX_ROWS,
        cache: CacheSize::UNLIMITED,
        routing: None,
    };

    let reply: Vec<u32> = (0..2000).map(|i| i * i % 48).collect();
    let mut environment = OneLongReply { reply: Some(reply.clone()), pending: vec![] };
    let mut history: Vec<GenerationProgress> = vec![];
    let poll = &mut |progress| {
        history.push(progress);
        true
    };
    let generated = generate_episodes(&model, TOKENIZER, &request, &mut environment, poll, &|_| {})?;

    // A batch that samples nothing is a chunk, and the next one is a step.
    let is_chunk: Vec<bool> = history.windows(2).map(|pair| pair[0].tokens == pair[1].tokens).collect();
    let first = is_chunk.iter().position(|is| *is).ok_or("a chunk")?;
    assert_eq!(is_chunk[first..first + 8], [true, false].repeat(4));

    let mut env_tokens = vec![vec![]; 8];
    let turn = generated.responses[0].iter().position(|token| TOKENIZER.eos.contains(token));
    env_tokens[0].push(EnvTokens { thread: 0, before: turn.ok_or("a turn")? + 1, tokens: reply });
    let rows = TokenBatch {
        prompts: request.prompts.to_vec(),
        group: 8,
        responses: generated.responses,
        env_tokens,
        routing: vec![],
    };
    let scored = Vec::<f32>::try_from(model.score(&rows, 1.0, false).logp)?;
    assert!(scored.iter().zip(&generated.logp).all(|(a, b)| (a - b).abs() < 1e-3));
    Ok(())
}

#[test]
fn continuous_batching_admits_a_response_when_another_ends() -> Outcome {
    let model = load("qwen2", Dtype::F32)?;
    let prompts = prompts(&[&[5, 9][..]; 64]);
    let rows = Vec::from_iter(0..64);
    let sampling = &Sampling { max_tokens: 200, ..Sampling::default() };
    let request = GenerationRequest {
        first_samples: &[],
        slices: &[],
        prompts: &prompts,
        rows: &rows,
        group: 4,
        sampling,
        key: KEY,
        max_rows: 16,
        cache: CacheSize::UNLIMITED,
        routing: None,
    };

    let mut polls = 0;
    let mut last = GenerationProgress::default();
    let tokenizer = TokenizerInfo { eos: &[2, 3], ..TOKENIZER };
    let generated = generate(&model, tokenizer, &request, &mut |progress| {
        polls += 1;
        last = progress;
        within_pages(progress)
    })?;

    let waves = generated.responses.chunks(16).filter_map(|wave| wave.iter().map(Vec::len).max());
    assert!(2 * polls < waves.sum::<usize>(), "{polls}");
    assert_eq!(last.cached, Default::default());
    Ok(())
}
