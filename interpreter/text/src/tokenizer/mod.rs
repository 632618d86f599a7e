//! A model's tokenizer and chat template.
//!
//! A prompt that ends with an assistant message is continued, unless that message has tool calls, an agent has sent it
//! without `continue_final_message`, or the response is supplied as a list of messages. Content is converted to the
//! form that the template accepts: a string to a list of parts or the reverse, and tool arguments and lists to JSON
//! text.

pub mod adapter;
mod dropped_fields;
pub(crate) mod eos;
mod example;
mod formatted;
mod framing;
mod guard;
mod images;
mod length;
mod loading;
mod padding;
mod rendered_turn;
mod reply;
mod row_faults;
pub mod teacher;
mod template;
mod template_message;
mod turns;

use std::collections::{BTreeSet, HashSet};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{OnceLock, RwLock};

use rlhf_base::{Result, failure};
use rlhf_checkpoint::files;
use rlhf_graph::diag::{Code, Diagnostic};
use rlhf_image::{ImageLayout, reference};
use serde_json::{Map, Value as Json};

use crate::split::channels::ChannelTokens;
use crate::tool_calls::gemma::ResultTokens;
use crate::{Conversation, Message};
use eos::TurnFormat;
use example::TextStart;
use loading::{STANDARD_TOKENS, TokenizerFiles};
use template::{Rendered, Template};

pub use eos::EndToken;
pub use example::{EncodedExample, Ending, TextOrChatRef};
pub use length::MAX_BYTES_PER_TOKEN;
pub use padding::Padding;
pub use template::TemplateOptions;

static DECODED: AtomicU64 = AtomicU64::new(0);

/// The number of tokens that this process has passed to [`Tokenizer::decode`].
pub fn decoded_tokens() -> u64 {
    DECODED.load(Ordering::Relaxed)
}

/// A checkpoint's tokenizer with its chat template.
#[derive(Debug)]
pub struct Tokenizer {
    backend: tokenizers::Tokenizer,
    pub(crate) eos: Vec<u32>,
    /// The EOS ids that the checkpoint's config lists.
    listed: Vec<u32>,
    bos: Option<u32>,
    pad: Option<u32>,
    /// The special tokens that [`Tokenizer::decode`] removes.
    framing: HashSet<u32>,
    template: Option<Template>,
    text_start: TextStart,
    end_of_text: Option<EndToken>,
    pub(crate) turn_format: TurnFormat,
    /// Present for the harmony format.
    pub(crate) channels: Option<ChannelTokens>,
    /// Present for Gemma 4's format.
    result_tokens: Option<ResultTokens>,
    dropped_fields: dropped_fields::DroppedFieldCache,
    /// The roles whose messages the template is known to render.
    rendered_roles: RwLock<HashSet<guard::RolePosition>>,
    /// The result of [`Tokenizer::roles`].
    roles: OnceLock<BTreeSet<String>>,
    markers: OnceLock<formatted::Markers>,
    /// The context length of the model.
    positions: usize,
    /// The model's image layout, or the error to report when a prompt has an image.
    images: Result<ImageLayout>,
}

/// The end of a rendered conversation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Turn {
    /// With the generation prompt (`add_generation_prompt=True`).
    Open,
    /// Without the generation prompt.
    Closed,
    /// After the text of the last message (`continue_final_message=True`).
    Continued,
}

impl Turn {
    /// The end of a prompt: a last message of the assistant is continued, unless it calls a tool.
    pub fn of_prompt(messages: &[Message]) -> Turn {
        match messages.last() {
            Some(last) if last.role() == "assistant" && last.calls().is_empty() => Turn::Continued,
            _ => Turn::Open,
        }
    }
}

impl Tokenizer {
    /// Reads the tokenizer, the chat template and the EOS ids of a checkpoint's folder.
    pub fn load(dir: &Path) -> Result<Tokenizer> {
        Tokenizer::load_with(dir, TemplateOptions::default())
    }

    /// [`Tokenizer::load`] with a run's settings.
    pub fn load_with(dir: &Path, options: TemplateOptions) -> Result<Tokenizer> {
        let TokenizerFiles { tokenizer: backend, special, config } = loading::read(dir)?;
        let listed = match (eos_ids(dir)?, &options.base) {
            (ids, Some(base)) if ids.is_empty() => eos_ids(base)?,
            (ids, _) => ids,
        };

        let source = match options.source {
            Some(text) => Some(template::Source { text, with_tools: None, with_images: None }),
            None => template::source(dir, &config)?,
        };
        let time = options.time.unwrap_or_else(crate::local_time);
        let template = source.map(|source| Template::new(source, &special, time)).transpose()?;

        let special_id = |key: &str| backend.token_to_id(special.get(key)?.as_str()?);
        let eos_token = special_id("eos_token");
        let named = STANDARD_TOKENS.map(special_id);
        let end = eos_token.or(listed.first().copied()).and_then(|id| {
            let text = token_text(&backend, id)?;
            Some(EndToken { text, id })
        });
        let mut tokenizer = Tokenizer {
            bos: special_id("bos_token"),
            pad: special_id("pad_token"),
            framing: HashSet::new(),
            text_start: TextStart::of(&backend),
            backend,
            eos: vec![],
            template,
            end_of_text: end,
            turn_format: TurnFormat::default(),
            channels: None,
            result_tokens: None,
            dropped_fields: dropped_fields::DroppedFieldCache::default(),
            rendered_roles: RwLock::default(),
            roles: OnceLock::new(),
            markers: OnceLock::new(),
            listed,
            positions: length::POSITIONS,
            images: Err(failure("the model's config.json cannot be read, and images need it")),
        };

        // The remaining fields are found by rendering conversations, which needs a tokenizer.
        let stops = [&tokenizer.listed[..], eos_token.as_slice()].concat();
        tokenizer.turn_format = TurnFormat::of(&tokenizer, &stops);
        let turn_end = tokenizer.turn_format.end.as_ref().map(|end| end.id);
        tokenizer.channels = ChannelTokens::of(&tokenizer);
        tokenizer.result_tokens = ResultTokens::of(&tokenizer);
        tokenizer.turn_format.header.extend(tokenizer.result_tokens.map(|tokens| tokens.close));

        let call_end = tokenizer.channels.and_then(|channels| channels.call);
        let call_end = call_end.or(tokenizer.result_tokens.map(|tokens| tokens.open));
        let mut seen = HashSet::new();
        tokenizer.eos = stops.into_iter().chain(turn_end).chain(call_end).filter(|id| seen.insert(*id)).collect();
        tokenizer.framing = tokenizer.framing_tokens(named.into_iter().flatten());
        Ok(tokenizer)
    }

    /// A `tokenizer.json` and its special tokens for an exported checkpoint, to be loaded as `PreTrainedTokenizerFast`. `None`
    /// unless transformers 4 and 5 would read the folder's own file differently.
    pub fn portable_json(dir: &Path) -> Result<Option<(String, Map<String, Json>)>> {
        loading::portable_json(dir)
    }

    /// Token ids of a text. `special` is `add_special_tokens`: it adds BOS and the like.
    ///
    /// M119 for a text of megabytes that cannot fit into the context.
    pub fn encode(&self, text: &str, special: bool) -> Result<Vec<u32>> {
        rlhf_base::progress::advance();
        self.check_length(text)?;
        crate::images::check_places(text)?;

        if reference::has_images(text) {
            return Ok(self.encode_with_images(text)?.0);
        }
        let encoding =
            self.backend.encode_fast(text, special).map_err(|e| failure(format!("the tokenizer failed: {e}")))?;
        Ok(encoding.get_ids().to_vec())
    }

    /// The text of token ids, without the special tokens that begin, end or pad a text, or that mark a role.
    pub fn decode(&self, ids: &[u32]) -> String {
        DECODED.fetch_add(ids.len() as u64, Ordering::Relaxed);
        self.decode_all(&Vec::from_iter(ids.iter().copied().filter(|id| !self.framing.contains(id))))
    }

    /// The text of token ids, including all special tokens.
    pub fn decode_all(&self, ids: &[u32]) -> String {
        self.backend.decode(ids, false).unwrap_or_else(|_| {
            // Falls back to the raw tokens if the decoder rejects the sequence.
            ids.iter().filter_map(|id| self.text_of(*id)).collect()
        })
    }

    /// The id of `bos_token`.
    pub fn bos(&self) -> Option<u32> {
        self.bos
    }

    /// The id of `pad_token`.
    pub fn pad(&self) -> Option<u32> {
        self.pad
    }

    /// The text of an id, special tokens included.
    pub fn text_of(&self, id: u32) -> Option<String> {
        token_text(&self.backend, id)
    }

    /// The added tokens that the chat template spells out, ascending.
    pub fn template_tokens(&self) -> Vec<u32> {
        let template = self.template().unwrap_or_default();
        let added = self.backend.get_added_vocabulary().get_added_tokens_decoder();
        let spelled =
            added.iter().filter(|(_, token)| !token.content.trim().is_empty() && template.contains(&token.content));

        let mut ids = Vec::from_iter(spelled.map(|(id, _)| *id));
        ids.sort_unstable();
        ids
    }

    /// The id of an entry of the vocabulary.
    pub fn id_of(&self, token: &str) -> Option<u32> {
        self.backend.token_to_id(token)
    }

    /// Whether a token was added to the vocabulary, as special tokens are.
    pub fn is_added(&self, id: u32) -> bool {
        self.backend.get_added_vocabulary().get_added_tokens_decoder().contains_key(&id)
    }

    pub(crate) fn is_special(&self, id: u32) -> bool {
        self.backend.get_added_vocabulary().get_added_tokens_decoder().get(&id).is_some_and(|token| token.special)
    }

    /// The texts of the special tokens, longest first.
    pub fn special(&self) -> Vec<String> {
        let tokens = self.backend.get_added_tokens_decoder();
        let special = tokens.into_values().filter(|t| t.special);
        let mut texts: Vec<String> = special.map(|t| t.content).collect();
        texts.sort_by(|a, b| b.len().cmp(&a.len()).then(a.cmp(b)));
        texts
    }

    /// Tokenizes a conversation as a [prompt](Turn::of_prompt).
    pub fn chat(&self, chat: &Conversation) -> Result<Vec<u32>> {
        self.encode_chat(chat, Turn::of_prompt(&chat.messages))
    }

    /// Tokenizes a conversation. The template writes all special tokens, so none is added.
    ///
    /// D311 or D324 if the model would not read one of the messages.
    pub fn encode_chat(&self, chat: &Conversation, turn: Turn) -> Result<Vec<u32>> {
        match chat.sampled() {
            Some((ids, [])) => Ok(ids.to_vec()),
            Some((ids, more)) => {
                let history = chat.with(&chat.messages[..chat.messages.len() - more.len()]);
                Ok([ids, &self.reply(&history, ids, more, turn)?].concat())
            }
            None => {
                let text = self.render(chat, turn)?;
                self.check_messages_read(chat, 0, turn, &text)?;
                self.encode(&text, false)
            }
        }
    }

    /// Applies the chat template.
    ///
    /// D310 without a template.
    pub fn render(&self, chat: &Conversation, turn: Turn) -> Result<String> {
        Ok(self.render_marked(chat, turn)?.text)
    }

    fn render_marked(&self, chat: &Conversation, turn: Turn) -> Result<Rendered> {
        let Some(template) = &self.template else {
            let message = "`chat(…)` needs a chat template and this checkpoint has none";
            let help = "use an instruction-tuned checkpoint, give the model a `template:`, or pass the text itself as the prompt";
            return Err(Box::new(Diagnostic::bare(Code::NoTemplate, message).help(help)));
        };
        let has_images = chat.messages.iter().any(|message| reference::has_images(&message.text()));
        let image_layout = if has_images { Some(self.images.clone()?) } else { None };
        template.render(chat, turn, image_layout)
    }

    /// The chat template's source.
    pub fn template(&self) -> Option<&str> {
        self.template.as_ref().map(Template::text)
    }

    /// Whether the checkpoint has a chat template.
    pub fn has_template(&self) -> bool {
        self.template.is_some()
    }

    /// Whether every token of `writer` has the same id here. This tokenizer may have more.
    pub fn reads_tokens_of(&self, writer: &Tokenizer) -> bool {
        let vocab = self.backend.get_vocab(true);
        let writer_vocab = writer.backend.get_vocab(true);
        writer_vocab.iter().all(|(token, id)| vocab.get(token) == Some(id))
    }

    /// The largest token id; ids need not be contiguous.
    pub fn last_id(&self) -> Option<u32> {
        let last_ordinary = (self.backend.get_vocab_size(false) as u32).checked_sub(1);
        let added = self.backend.get_added_tokens_decoder();
        last_ordinary.max(added.into_keys().max())
    }

    /// The vocabulary size, including added tokens.
    pub fn vocab(&self) -> usize {
        self.backend.get_vocab_size(true)
    }
}

/// The text of an id as a template spells it. `id_to_token` gives an added token in its normalized form, such as `▁</s>`.
fn token_text(backend: &tokenizers::Tokenizer, id: u32) -> Option<String> {
    let added = backend.get_added_vocabulary().get_added_tokens_decoder().get(&id);
    added.map(|token| token.content.clone()).or_else(|| backend.id_to_token(id))
}

/// The error for a file that does not parse. One in the hub's cache has probably been damaged.
fn malformed(path: &Path, problem: &str) -> Box<Diagnostic> {
    let mut error = failure(format!("`{}` {problem}", path.display()));
    error.help = files::cached_blob(path).map(|_| files::replacement_advice(path));
    error
}

/// The text of a file; `None` if it is missing.
fn read_text(path: &Path) -> Result<Option<String>> {
    let text = path.is_file().then(|| std::fs::read_to_string(path));
    text.transpose().map_err(|e| failure(format!("`{}` cannot be read: {e}", path.display())))
}

/// Reads a JSON object from a file; empty if the file is missing.
fn object(path: &Path) -> Result<Map<String, Json>> {
    serde_json::from_str(read_text(path)?.as_deref().unwrap_or("{}"))
        .map_err(|e| malformed(path, &format!("is not a JSON object: {e}")))
}

/// The EOS ids in a checkpoint's config files.
fn eos_ids(dir: &Path) -> Result<Vec<u32>> {
    for file in ["generation_config.json", "config.json"] {
        let config = object(&dir.join(file))?;
        let top_level = config.get("eos_token_id").filter(|ids| !ids.is_null());
        let ids = match top_level.or_else(|| config.get("text_config")?.get("eos_token_id")) {
            Some(Json::Array(ids)) => ids.iter().filter_map(id).collect(),
            one => Vec::from_iter(one.and_then(id)),
        };
        if !ids.is_empty() {
            return Ok(ids);
        }
    }
    Ok(vec![])
}

fn id(json: &Json) -> Option<u32> {
    json.as_u64().and_then(|id| u32::try_from(id).ok())
}
