//! Resumable download of one file into the cache. The blob appears only when it is complete and verified.

use std::fs::{self, File, OpenOptions};
use std::io::{BufReader, ErrorKind, Read, Seek, Write};
use std::path::Path;
use std::time::Duration;

use rlhf_graph::display::number;
use rustix::fs::statvfs;
use sha2::{Digest, Sha256};
use ureq::Response;
use url::Url;

use super::client::{Client, RequestKind};
use super::error::HubError;
use super::progress::Progress;

/// Consecutive connection failures without progress after which a download fails.
const TRIES: u32 = 5;
const PAUSE: Duration = Duration::from_secs(1);
/// Maximum size of a file stored in git rather than LFS; its ETag is the hash of the git object.
const SMALL: u64 = 10 << 20;

/// A file's metadata, from the response to a HEAD request.
pub struct FileMetadata {
    /// Content id; for an LFS file, its SHA-256.
    pub etag: String,
    pub size: Option<u64>,
}

impl FileMetadata {
    /// Parses the headers as huggingface_hub does; `None` without a valid ETag.
    pub fn of(answer: &Response) -> Option<FileMetadata> {
        let linked = answer.header("X-Linked-Etag");
        let etag = linked.or_else(|| answer.header("ETag"))?;
        let etag = etag.trim_start_matches("W/").trim_matches('"');
        // The ETag becomes a file name.
        let is_name = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
        let is_name = !etag.starts_with('.') && etag.chars().all(is_name);
        let redirected = (300..400).contains(&answer.status());
        let own = answer.header("Content-Length").filter(|_| !redirected);
        let size = answer.header("X-Linked-Size").or(own);
        (is_name && !etag.is_empty())
            .then(|| FileMetadata { etag: etag.into(), size: size.and_then(|size| size.parse().ok()) })
    }

    /// Whether the ETag matches the hash of the content or, for a small file, of its git object. An ETag that is no SHA-256
    /// always matches.
    fn fit(&self, content: &str, object: Option<&str>) -> bool {
        let is_hash = self.etag.len() == 64 && self.etag.chars().all(|c| c.is_ascii_hexdigit());
        !is_hash || self.etag == content || Some(&*self.etag) == object
    }
}

/// Downloads a file to `blob`, resuming an earlier partial download.
pub fn download(
    client: &Client,
    url: &Url,
    metadata: &FileMetadata,
    blob: &Path,
    bar: &dyn Progress,
) -> Result<(), HubError> {
    let path = blob.with_file_name(format!("{}.incomplete", metadata.etag));
    let disk = |e| HubError::disk(&path, &e);
    let folder = blob.parent().unwrap_or(blob);
    fs::create_dir_all(folder).map_err(disk)?;
    let mut part = PartialFile::open(&path, bar).map_err(disk)?;
    // Without the size, a partial file cannot be told from a complete one.
    if metadata.size.is_none_or(|size| part.length > size) {
        part.empty(bar).map_err(disk)?;
    }
    let more = metadata.size.unwrap_or_default().saturating_sub(part.length);
    if let Some(free) = free(folder).filter(|free| *free < more) {
        let (more, free, folder) = (number::bytes(more), number::bytes(free), folder.display());
        let what = format!("{more} are still to download, and {folder} has {free} free");
        return Err(HubError::permanent(what).help("set HF_HOME to move the cache"));
    }
    // If the check fails after resuming, the old part may be corrupt: retry once from the start.
    for old in [part.length > 0, false] {
        let size = part.fill(client, url, metadata.size, bar)?;
        let Some(mismatch) = part.mismatch(metadata, size) else {
            break;
        };
        part.empty(bar).map_err(disk)?;
        if !old {
            let what = format!("the download from {} is corrupt: {mismatch}", client.settings.endpoint);
            let help = "rerun the command; a proxy may be altering files";
            return Err(HubError::permanent(what).help(help));
        }
    }
    part.file.sync_all().map_err(disk)?;
    fs::rename(&path, blob).map_err(disk)
}

/// Returns the free bytes on a folder's disk, if the file system reports them.
pub fn free(folder: &Path) -> Option<u64> {
    let disk = statvfs(folder).ok()?;
    (disk.f_blocks > 0).then(|| disk.f_bavail.saturating_mul(disk.f_frsize))
}

/// A partly downloaded file with its running hash.
struct PartialFile {
    file: File,
    length: u64,
    hash: Sha256,
}

impl PartialFile {
    fn open(path: &Path, bar: &dyn Progress) -> std::io::Result<PartialFile> {
        let mut options = OpenOptions::new();
        let mut file = options.read(true).append(true).create(true).open(path)?;
        let mut hash = Sha256::new();
        let length = std::io::copy(&mut BufReader::with_capacity(1 << 18, &mut file), &mut hash)?;
        bar.skip(length);
        Ok(PartialFile { file, length, hash })
    }

    fn empty(&mut self, bar: &dyn Progress) -> std::io::Result<()> {
        bar.advance(-(self.length as i64));
        (self.length, self.hash) = (0, Sha256::new());
        self.file.set_len(0)
    }

    /// Downloads the remaining bytes, reconnecting as needed. Returns the file's size, if known by then.
    fn fill(
        &mut self,
        client: &Client,
        url: &Url,
        mut size: Option<u64>,
        bar: &dyn Progress,
    ) -> Result<Option<u64>, HubError> {
        let (mut farthest, mut tries) = (self.length, 0);
        while size.is_none_or(|size| self.length < size) {
            let Err(failure) = self.fetch(client, url, &mut size, bar) else {
                break;
            };
            tries = if self.length > farthest { 0 } else { tries + 1 };
            farthest = farthest.max(self.length);
            if !failure.is_retryable || tries == TRIES {
                return Err(failure);
            }
            std::thread::sleep(PAUSE);
        }
        Ok(size)
    }

    /// Verifies size and hash, and describes a mismatch.
    fn mismatch(&mut self, metadata: &FileMetadata, size: Option<u64>) -> Option<String> {
        if let Some(size) = size.filter(|size| *size != self.length) {
            return Some(format!("{} bytes of {size}", self.length));
        }
        let content = format!("{:x}", self.hash.clone().finalize());
        let fits = metadata.fit(&content, self.object().as_deref());
        (!fits).then(|| format!("its SHA-256 is {content}, not {}", metadata.etag))
    }

    /// Downloads over one connection. A premature end is a retryable error.
    fn fetch(
        &mut self,
        client: &Client,
        url: &Url,
        size: &mut Option<u64>,
        bar: &dyn Progress,
    ) -> Result<(), HubError> {
        let answer = client.send(RequestKind::From(self.length), url)?;
        let disk = |e| HubError::disk(&client.settings.cache.clone().unwrap_or_default(), &e);
        // Some servers ignore the Range header and send the whole file.
        if answer.status() != 206 && self.length > 0 {
            self.empty(bar).map_err(disk)?;
        }
        let rest = answer.header("Content-Length").and_then(|n| n.parse::<u64>().ok());
        *size = size.or(rest.map(|rest| self.length + rest));
        let mut buffer = vec![0; 1 << 18];
        let mut reader = answer.into_reader();
        loop {
            let n = match reader.read(&mut buffer) {
                Ok(0) => break,
                Ok(n) => n,
                Err(e) if e.kind() == ErrorKind::Interrupted => continue,
                Err(e) => return Err(self.broken(client, &e.to_string())),
            };
            self.file.write_all(&buffer[..n]).map_err(disk)?;
            self.hash.update(&buffer[..n]);
            self.length += n as u64;
            bar.advance(n as i64);
        }
        if size.is_some_and(|size| self.length < size) { Err(self.broken(client, "it ended early")) } else { Ok(()) }
    }

    fn broken(&self, client: &Client, why: &str) -> HubError {
        let endpoint = &client.settings.endpoint;
        let length = self.length;
        let what = format!("the connection to {endpoint} broke after {length} bytes ({why})");
        HubError::transient(what).help("the partial download is kept; rerun the command to resume it")
    }

    /// Returns the SHA-256 of the content as a git blob, if it is small enough to be one.
    fn object(&mut self) -> Option<String> {
        if self.length > SMALL {
            return None;
        }
        let mut content = vec![];
        self.file.rewind().ok()?;
        self.file.read_to_end(&mut content).ok()?;
        let head = format!("blob {}\0", content.len());
        let hash = Sha256::new().chain_update(head).chain_update(content);
        Some(format!("{:x}", hash.finalize()))
    }
}
