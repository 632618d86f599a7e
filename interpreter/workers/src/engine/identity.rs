//! Checks that a server holds the model that a program names, with the run's vocabulary.
//!
//! A request without a model's name goes to the server's base model, whatever adapters the server has.

use std::path::{Component, Path, PathBuf};

use rlhf_base::{Result, files};
use rlhf_graph::{EngineKind, ServedModel};
use rlhf_text::Tokenizer;
use serde_json::{Value as Json, json};

use super::likeliest::BYTES_PER_CANDIDATE;
use super::{MAX_INFO_BYTES, Server};

/// Tokens in one request to `/detokenize`. vLLM refuses more than 131,072, unless its context is over half as long.
const TOKENS_PER_REQUEST: usize = 1 << 14;

/// The tokens that every implementation of a tokenizer decodes alike apart from spaces, each with its text: the added ones, and
/// those of ASCII characters.
pub struct ComparableTokens(Vec<(u32, String)>);

impl ComparableTokens {
    pub fn of(tokenizer: &Tokenizer) -> ComparableTokens {
        let ids = 0..=tokenizer.last_id().unwrap_or(0);
        let tokens = ids.map(|id| (id, without_spaces(&tokenizer.decode_all(&[id]))));
        let is_comparable = |id: u32, text: &str| {
            !text.is_empty() && (tokenizer.is_added(id) || text.bytes().all(|byte| byte.is_ascii_graphic()))
        };
        ComparableTokens(tokens.filter(|(id, text)| is_comparable(*id, text)).collect())
    }
}

impl Server {
    /// Fails if the server lists its base model, and not under the name of the `model`'s checkpoint. `folder` is the program's.
    pub fn check_model(&self, model: &ServedModel, folder: &Path) -> Result<()> {
        let ServedModel { name, checkpoint, .. } = model;
        let listed = self.request(|| self.get("/v1/models"))?;
        let cards = listed["data"].as_array().into_iter().flatten();
        let (bases, adapters): (Vec<&Json>, Vec<&Json>) = cards.partition(|card| card["parent"].is_null());
        let is_named = |card: &&Json| {
            let mut names = ["id", "root"].into_iter().filter_map(|key| card[key].as_str());
            names.any(|reported| is_same_checkpoint(reported, checkpoint, folder))
        };

        let Some(base) = bases.first().and_then(|card| card["root"].as_str().or(card["id"].as_str())) else {
            return Ok(());
        };
        let base = self.service.quoted(base);
        if bases.iter().any(is_named) {
            Ok(())
        } else if adapters.iter().any(is_named) {
            let problem = format!("has `{checkpoint}` as an adapter, and would score with its base `{base}`");
            Err(self.fault(&problem, "merge the adapter into its base, and serve the merged model"))
        } else {
            let help = format!(
                "check the URL; `rlhf check` prints the command for the right server. If both are the same model, name it as the \
                 server does, or start the server with `--served-model-name {checkpoint}`"
            );
            Err(self.fault(&format!("serves `{base}`, but `{name}` is `{checkpoint}`"), &help))
        }
    }

    /// Fails if the server reads other text from the ids of the run's `tokens`.
    pub fn check_vocabulary(&self, model: &ServedModel, tokens: &ComparableTokens) -> Result<()> {
        for chunk in tokens.0.chunks(TOKENS_PER_REQUEST) {
            let Some((id, ours)) = self.first_difference(chunk)? else { continue };
            let theirs = self.detokenize(&[*id])?;
            let problem = format!("has another vocabulary: its token {id} is {theirs:?}, and the run's is {ours:?}");
            let help = format!("`{}` must have the tokenizer of the model whose responses it scores", model.name);
            return Err(self.fault(&problem, &help));
        }
        Ok(())
    }

    /// The prompt that the server's chat template makes of one message from a user; `None` if the server does not tell.
    pub fn chat_prompt(&self, message: &str) -> Option<Vec<u32>> {
        let body = json!({ "messages": [{ "role": "user", "content": message }] });
        let mut reply = self.service.route("/tokenize").ask(&body, MAX_INFO_BYTES).ok()?;
        serde_json::from_value(reply.get_mut("tokens")?.take()).ok()
    }

    /// Bisects for a token that the server decodes differently.
    fn first_difference<'t>(&self, tokens: &'t [(u32, String)]) -> Result<Option<&'t (u32, String)>> {
        let ids = Vec::from_iter(tokens.iter().map(|(id, _)| *id));
        if without_spaces(&self.detokenize(&ids)?) == String::from_iter(tokens.iter().map(|(_, text)| &**text)) {
            return Ok(None);
        }
        if let [token] = tokens {
            return Ok(Some(token));
        }

        let (front, back) = tokens.split_at(tokens.len() / 2);
        match self.first_difference(front)? {
            None => self.first_difference(back),
            found => Ok(found),
        }
    }

    /// The text that the server's tokenizer gives for some ids, special tokens included.
    fn detokenize(&self, tokens: &[u32]) -> Result<String> {
        let service = self.service.route("/detokenize");
        let max_bytes = BYTES_PER_CANDIDATE * tokens.len() as u64 + MAX_INFO_BYTES;
        let (body, field) = match self.kind {
            EngineKind::Vllm => (json!({ "tokens": tokens }), "prompt"),
            EngineKind::Sglang => (json!({ "tokens": tokens, "skip_special_tokens": false }), "text"),
        };
        self.request(|| {
            let reply = service.ask(&body, max_bytes)?;
            reply[field].as_str().map(String::from).ok_or_else(|| service.bad_reply("no text"))
        })
    }
}

/// Whether the name that a server has `reported` can stand for a checkpoint. The server may have another working directory, or be on
/// another machine, so one path may be the end of the other.
fn is_same_checkpoint(reported: &str, checkpoint: &str, folder: &Path) -> bool {
    let local = files::find(folder, checkpoint).and_then(|path| path.canonicalize().ok());
    if let (Some(local), Ok(served)) = (&local, Path::new(reported).canonicalize())
        && (*local == served || Path::new(reported).is_absolute())
    {
        return *local == served;
    }

    // A server reports no revision. Offline, it reports a hub id as its folder in the cache.
    let id = checkpoint.split_once('@').filter(|_| local.is_none()).map_or(checkpoint, |(id, _)| id);
    let cached = format!("/models--{}/snapshots/", id.replace('/', "--"));
    let [theirs, ours] = [reported, id].map(|name| {
        PathBuf::from_iter(Path::new(name).components().filter(|part| matches!(part, Component::Normal(_))))
    });
    let is_suffix = |whole: &Path, end: &Path| end.file_name().is_some() && whole.ends_with(end);
    reported == id || reported.contains(&cached) || is_suffix(&theirs, &ours) || is_suffix(&ours, &theirs)
}

/// Decoders differ in the spaces between tokens, and in whether SentencePiece's `▁` in an added token becomes one.
fn without_spaces(text: &str) -> String {
    text.replace([' ', '▁'], "")
}
