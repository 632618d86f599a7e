//! `rlhf chat`: one model that answers conversations, with the template and the decoder that training uses.

use crate::events::emit;
use std::cell::RefCell;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use rlhf_checkpoint::files;
use rlhf_image::{ImageLayout, store};
use rlhf_kernels::philox;
use rlhf_plan::job::{ChatJob, Event};
use rlhf_text::{Conversation, Message, TextOrChatRef, Tokenizer};

use crate::device;
use crate::fault::{Fault, Result};
use crate::generate::{NewToken, SampleKey, Sampling, Session, TokenizerInfo};
use crate::model::{Checkpoint, Model, ModelPart};

/// Answers each line until the input ends or `stop` is raised. A conversation that cannot be answered gets a
/// diagnostic, and the chat continues.
pub fn run(job: &ChatJob, lines: impl Iterator<Item = String>, stop: &AtomicBool) -> Result<()> {
    device::set_threads(job.threads)?;
    let dir = Path::new(&job.checkpoint);
    let adapter = job.adapter.as_deref().map(Path::new);
    let text_folder = files::text_folder(dir, adapter);
    let source = adapter.and_then(rlhf_text::adapter::template);
    let options = rlhf_text::TemplateOptions { time: None, source, base: Some(dir.into()) };
    let tokenizer = Tokenizer::load_with(text_folder, options)?;

    let part = ModelPart { device: device::first(job.device)?, ..ModelPart::whole() };
    let checkpoint = Checkpoint::open(dir, adapter)?;
    let model = checkpoint.language(job.dtype.into(), &part)?;
    let tokenizer = tokenizer.with_images(ImageLayout::load(&model.config, &[text_folder, dir], None));
    if !tokenizer.has_template() {
        let text = "this model has no chat template: it continues each line as plain text".into();
        emit(Event::Note { text });
    }

    let sampling = Sampling {
        temperature: job.temperature,
        max_tokens: job.max_tokens,
        stop: job.stop.clone(),
        ..Sampling::default()
    };
    let session = Session::new(&model, sampling);
    let padding_ids = tokenizer.padding_ids(model.config.vocab);
    let mut chat = Chat { job, tokenizer, model: &model, session, padding_ids };
    emit(Event::Ready { iterations: 0, done: 0 });

    for (turn, line) in (0..).zip(lines) {
        let messages = serde_json::from_str(&line).map_err(|e| Fault::new(format!("not a conversation: {e}")))?;
        emit(match chat.answer(messages, turn, stop) {
            Ok(finished) => Event::Answered { finished },
            Err(fault) => Event::Diagnostic(*fault.diagnostic),
        });
    }
    Ok(())
}

struct Chat<'a> {
    job: &'a ChatJob,
    tokenizer: Tokenizer,
    model: &'a Model,
    session: Session<'a>,
    padding_ids: Vec<u32>,
}

impl Chat<'_> {
    /// Streams one answer. Returns whether it ended by EOS or by a stop string.
    fn answer(&mut self, messages: Vec<Message>, turn: u64, stop: &AtomicBool) -> Result<bool> {
        let Chat { job, tokenizer, model, session, padding_ids } = self;
        store::expire(0, Default::default);
        let conversation =
            rlhf_data::with_images(Conversation::new(messages))?.add_variables(job.template_options.clone());
        let is_plain = conversation.plain_text().is_some() || !tokenizer.has_template();
        let prompt = match conversation.messages.last() {
            Some(last) if is_plain => tokenizer.prompt(TextOrChatRef::Text(&last.text()))?,
            _ => tokenizer.prompt(TextOrChatRef::Chat(&conversation))?,
        };

        let length = prompt.len();
        let positions = model.config.positions;
        if length >= positions {
            let message = format!("the conversation has {length} tokens, and the model has {positions} positions");
            return Err(Fault::new(message).help("`/clear` begins a new one"));
        }

        let key = SampleKey { seed: job.seed, call: philox::hash("chat"), iteration: turn };
        let tokenizer_info = TokenizerInfo { eos: tokenizer.eos(), padding_ids, decode: &|ids| tokenizer.decode(ids) };

        let hidden_stops = if job.excludes_stop { &job.stop[..] } else { &[] };
        // `send` takes the whole answer so far, and emits only the characters that are new.
        let sent = RefCell::new(String::new());
        let send = |answer: &str| {
            let mut sent = sent.borrow_mut();
            let text: String = answer.chars().skip(sent.chars().count()).collect();
            sent.push_str(&text);
            emit(Event::Text { text });
        };
        // A character or a stop string whose bytes lie in several tokens is held back until it is complete.
        let on_token = |new: NewToken| {
            let answer = tokenizer.decode(new.tokens);
            let answer = before_stop(answer.trim_end_matches(char::REPLACEMENT_CHARACTER), hidden_stops);
            let may_begin_stop = |at: &usize| hidden_stops.iter().any(|stop| stop.starts_with(&answer[*at..]));
            send(&answer[..answer.char_indices().map(|(at, _)| at).find(may_begin_stop).unwrap_or(answer.len())]);
        };

        let poll = &mut |_| !stop.load(Ordering::SeqCst);
        let generated = session.stream(tokenizer_info, prompt.into(), key, poll, &on_token)?;
        send(before_stop(&tokenizer.decode(&generated.responses[0]), hidden_stops));
        Ok(generated.finished[0])
    }
}

/// The text before the first of these stop strings.
fn before_stop<'a>(text: &'a str, stops: &[String]) -> &'a str {
    &text[..stops.iter().filter_map(|stop| text.find(stop)).min().unwrap_or(text.len())]
}
