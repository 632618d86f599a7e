//! A session answers as a fresh call does, and computes only what its previous prompt lacked.

use base64::prelude::{BASE64_STANDARD, Engine};
use rlhf_image::store;
use rlhf_image::tokens::{ImageSpan, View};
use rlhf_runtime::generate::{GenerationProgress, Session};
use rlhf_runtime::model::counts;

use super::*;

const TOKENIZER: TokenizerInfo = TokenizerInfo { eos: &[], padding_ids: &[], decode: &letters };

/// PNG files of one red pixel and of one blue pixel.
const IMAGES: [&str; 2] = [
    "iVBORw0KGgoAAAANSUhEUgAAAAEAAAABCAIAAACQd1PeAAAADElEQVR4nGP4z8AAAAMBAQDJ/pLvAAAAAElFTkSuQmCC",
    "iVBORw0KGgoAAAANSUhEUgAAAAEAAAABCAIAAACQd1PeAAAADElEQVR4nGNgYPgPAAEDAQAIicLsAAAAAElFTkSuQmCC",
];

/// The way in which a prompt follows from the previous one.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Edit {
    /// The answer and a question follow.
    Append,
    /// As `Append`, and the new answer is stopped after its first step.
    Interrupt,
    /// As `Append`, but the last tokens are dropped first, as by a template that removes thoughts.
    Rewrite,
    Repeat,
    /// Only this many tokens stay, as the system message does after `/clear`.
    Clear(usize),
}

/// One prompt of a session, with its response.
pub struct Exchange {
    pub edit: Edit,
    /// The tokens of the prompt after those that it shares with the previous one; at least the last.
    pub new_tokens: usize,
    /// The tokens that its prefill has computed.
    pub prefilled: usize,
    prompt: Arc<[u32]>,
    key: SampleKey,
    generated: Generated,
}

fn sampling() -> Sampling {
    Sampling { max_tokens: 5, ..Sampling::default() }
}

/// A first prompt that is longer than the fixtures' windows, two pages, and the shortest prefix that gets a snapshot.
pub fn document() -> Vec<u32> {
    (0..70).map(|i| (i * i * 7 + i / 3) % 48).collect()
}

/// Holds a conversation with every kind of edit. The first exchange is that of the `document`.
pub fn converse(model: &Model, document: &[u32], question: &[u32]) -> Result<Vec<Exchange>, Fault> {
    use Edit::*;
    let edits = [Clear(0), Append, Interrupt, Append, Rewrite, Rewrite, Repeat, Clear(3), Append, Clear(0)];
    let mut session = Session::new(model, sampling());
    let mut exchanges: Vec<Exchange> = vec![];

    for (iteration, edit) in (0..).zip(edits) {
        let previous = exchanges.last().map_or(&[][..], |last| &last.prompt);
        let answer = exchanges.last().map_or(&[][..], |last| &last.generated.responses[0]);
        let prompt: Arc<[u32]> = match edit {
            _ if exchanges.is_empty() => document.into(),
            Append | Interrupt => [previous, answer, question].concat().into(),
            Rewrite => [&previous[..previous.len() - 2], answer, question].concat().into(),
            Repeat => previous.into(),
            Clear(kept) => [&previous[..kept], question].concat().into(),
        };
        let shared = previous.iter().zip(&prompt[..prompt.len() - 1]).take_while(|(a, b)| a == b).count();

        // The first poll follows the prefill.
        let before = counts::total().computed_tokens;
        let mut prefilled = None;
        let poll = &mut |progress: GenerationProgress| {
            prefilled.get_or_insert((counts::total().computed_tokens - before) as usize);
            edit != Interrupt || progress.steps == 0
        };
        let key = SampleKey { iteration, ..KEY };
        let generated = session.stream(TOKENIZER, prompt.clone(), key, poll, &|_| {})?;

        let prefilled = prefilled.expect("a call polls");
        exchanges.push(Exchange { edit, new_tokens: prompt.len() - shared, prefilled, prompt, key, generated });
    }
    Ok(exchanges)
}

impl Exchange {
    /// Asserts that a call without an earlier one samples the same tokens, with log-probabilities within `tolerance`.
    pub fn assert_matches_fresh_call(&self, model: &Model, tolerance: f32, name: &str) -> Result<(), Fault> {
        let prompts = [self.prompt.clone()];
        let sampling = sampling();
        let request = GenerationRequest::new(&prompts, &[0], 1, &sampling, self.key);
        let fresh = generate(model, TOKENIZER, &request, &mut |_| true)?;

        let Exchange { edit, generated, .. } = self;
        assert_eq!(generated.complete, *edit != Edit::Interrupt, "{name}: {edit:?}");
        assert_eq!(generated.complete, generated.responses == fresh.responses, "{name}: {edit:?}");
        assert!(fresh.responses[0].starts_with(&generated.responses[0]), "{name}: {edit:?}");
        assert!(generated.logp.iter().zip(&fresh.logp).all(|(a, b)| (a - b).abs() <= tolerance), "{name}: {edit:?}");
        Ok(())
    }
}

#[test]
fn session_prefills_only_new_tokens_and_matches_fresh_calls() -> Outcome {
    for name in ["qwen2", "gpt2", "mistral-window", "gemma4", "deepseek-v3"] {
        let model = load(name, Dtype::F32)?;
        for exchange in converse(&model, &document(), &[9, 4, 30])? {
            exchange.assert_matches_fresh_call(&model, 0.0, name)?;
            assert_eq!(exchange.prefilled, exchange.new_tokens, "{name}: {:?}", exchange.edit);
        }
    }
    Ok(())
}

#[test]
fn session_continues_recurrent_states_from_the_previous_prompt_or_a_snapshot() -> Outcome {
    for name in ["qwen3-5", "qwen4-exp"] {
        let model = load(name, Dtype::F32)?;
        let exchanges = converse(&model, &document(), &[9, 4, 30])?;
        for exchange in &exchanges {
            exchange.assert_matches_fresh_call(&model, 0.0, name)?;
            if matches!(exchange.edit, Edit::Append | Edit::Interrupt) {
                assert_eq!(exchange.prefilled, exchange.new_tokens, "{name}");
            }
        }

        // The first rewrite computes everything again, and leaves a snapshot for the second.
        let rewrites = Vec::from_iter(exchanges.iter().filter(|exchange| exchange.edit == Edit::Rewrite));
        assert_eq!(rewrites[0].prefilled, rewrites[0].prompt.len(), "{name}");
        assert_eq!(rewrites[1].prefilled, rewrites[0].new_tokens + rewrites[1].new_tokens - 2, "{name}");
    }
    Ok(())
}

#[test]
fn session_keeps_images_and_tells_them_apart() -> Outcome {
    let mut spans = vec![];
    for png in IMAGES {
        let image = store::add(&BASE64_STANDARD.decode(png)?, "a pixel", None).id;
        spans.push(Vec::from_iter(ImageSpan { image, view: View::Grid { columns: 3 }, tokens: 6 }.ids()));
    }

    // After `Clear(3)`, the second image is where the first was.
    let document = [&[5, 6, 7], &spans[0][..], &document()].concat();
    let question = [&spans[1][..], &[9, 4, 30]].concat();
    for name in ["vision/qwen3_vl", "vision/qwen3_5"] {
        let model = load(name, Dtype::F32)?;
        for exchange in converse(&model, &document, &question)? {
            exchange.assert_matches_fresh_call(&model, 0.0, name)?;
            if exchange.edit == Edit::Append {
                assert_eq!(exchange.prefilled, exchange.new_tokens, "{name}");
            }
        }
    }
    Ok(())
}
