//! Encryption of a single secret, for the files from which a run resumes. The key stays in the user's cache directory.

use std::io::{self, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;

use crate::{disk, untrusted};

/// A sealed secret is `~sealed~BASE64~`, which URLs, JSON and programs take as it is.
pub(super) const PREFIX: &str = "~sealed~";

/// The variable in which a rank, or a job on a cluster, gets the key of the process that started it.
const KEY_VARIABLE: &str = "RLHF_SEALING_KEY";

static KEY: OnceLock<String> = OnceLock::new();

/// The environment variable that lets a child process unseal, if this one has sealed anything.
pub fn key_variable() -> Option<(&'static str, &'static str)> {
    Some((KEY_VARIABLE, KEY.get()?))
}

/// The file with the user's key, if there is one.
pub fn key_file() -> Option<PathBuf> {
    Some(disk::cache("secrets")?.join("key")).filter(|file| file.is_file())
}

/// Whether this process has sealed something with a key that no later one will have.
pub fn is_key_temporary() -> bool {
    KEY.get().is_some() && std::env::var_os(KEY_VARIABLE).is_none() && key_file().is_none()
}

/// Seals a secret. The nonce derives from the secret, so that equal secrets are stored alike.
pub(super) fn encrypt(secret: &str) -> String {
    let tag = derive(&format!("nonce {secret}"));
    let nonce: [u8; NONCE_LEN] = std::array::from_fn(|at| tag.as_ref()[at]);

    let mut bytes = secret.as_bytes().to_vec();
    let sealed = cipher().seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut bytes);
    sealed.expect("a secret is shorter than the cipher's limit of 256 GB");
    format!("{PREFIX}{}~", BASE64.encode([&nonce[..], &bytes].concat()))
}

/// Unseals a secret; `None` if another key has sealed it.
pub(super) fn decrypt(sealed: &str) -> Option<String> {
    let mut bytes = BASE64.decode(sealed.strip_prefix(PREFIX)?.strip_suffix('~')?).ok()?;
    let (nonce, rest) = bytes.split_first_chunk_mut()?;
    let plaintext = cipher().open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::empty(), rest).ok()?;
    String::from_utf8(plaintext.to_vec()).ok()
}

/// The byte ranges of the sealed secrets in a text.
pub(super) fn find(text: &str) -> Vec<Range<usize>> {
    let range_at = |(at, _): (usize, &str)| {
        let rest =
            text[at + PREFIX.len()..].trim_start_matches(|c: char| c.is_ascii_alphanumeric() || "-_".contains(c));
        Some(at..text.len() - rest.strip_prefix('~')?.len())
    };
    text.match_indices(PREFIX).filter_map(range_at).collect()
}

fn cipher() -> LessSafeKey {
    LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, derive("cipher").as_ref()).expect("both have 256 bits"))
}

/// Derives 256 bits for one purpose from the user's key.
fn derive(purpose: &str) -> hmac::Tag {
    let key = KEY.get_or_init(|| {
        let random = ring::rand::generate::<[u8; 32]>(&ring::rand::SystemRandom::new());
        let fresh = BASE64.encode(random.expect("the system has a random generator").expose());
        // Without a cache the key lasts as long as this process and its ranks.
        std::env::var(KEY_VARIABLE)
            .ok()
            .or_else(|| stored_key(&disk::cache("secrets")?, &fresh).ok())
            .filter(|key| !key.is_empty())
            .unwrap_or(fresh)
    });
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key.as_bytes()), purpose.as_bytes())
}

/// Reads the user's key, which is `fresh` if there is none yet. Only they can read its file.
fn stored_key(folder: &Path, fresh: &str) -> io::Result<String> {
    let path = folder.join("key");
    if !path.exists() {
        std::fs::create_dir_all(folder)?;
        let mut file = tempfile::NamedTempFile::new_in(folder)?;
        file.write_all(fresh.as_bytes())?;
        file.as_file().sync_all()?;
        // Another process may have been first.
        let _ = file.persist_noclobber(&path);
    }
    untrusted::read(&path)
}
