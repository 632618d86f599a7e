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
const MAX_TRIES: u32 = 5;
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Maximum size of a file stored in git rather than LFS; its ETag is the hash of the git object.
const MAX_GIT_FILE_BYTES: u64 = 10 << 20;

/// A file's metadata, from the response to a HEAD request.
pub struct FileMetadata {
    /// Content id; for an LFS file, its SHA-256.
    pub etag: String,
    pub size: Option<u64>,
}

impl FileMetadata {
    /// Parses the headers as huggingface_hub does; `None` without a valid ETag.
    pub fn of(response: &Response) -> Option<FileMetadata> {
        let linked = response.header("X-Linked-Etag");
        let etag = linked.or_else(|| response.header("ETag"))?;
        let etag = etag.trim_start_matches("W/").trim_matches('"');
        // The ETag becomes a file name.
        let is_safe = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
        if etag.is_empty() || etag.starts_with('.') || !etag.chars().all(is_safe) {
            return None;
        }

        // The `Content-Length` of a redirect is that of its own body, not of the file.
        let redirected = (300..400).contains(&response.status());
        let content_length = if redirected { None } else { response.header("Content-Length") };
        let size = response.header("X-Linked-Size").or(content_length);
        Some(FileMetadata { etag: etag.into(), size: size.and_then(|size| size.parse().ok()) })
    }

    /// Whether the ETag matches the hash of the content or, for a small file, of its git object. An ETag that is no SHA-256
    /// always matches.
    fn matches_hash(&self, content: &str, object: Option<&str>) -> bool {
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
    progress: &dyn Progress,
) -> Result<(), HubError> {
    let path = blob.with_file_name(format!("{}.incomplete", metadata.etag));
    let disk_error = |e| HubError::disk(&path, &e);
    let folder = blob.parent().unwrap_or(blob);
    fs::create_dir_all(folder).map_err(disk_error)?;

    let mut partial = PartialFile::open(&path, progress).map_err(disk_error)?;
    // Without the size, a partial file cannot be told from a complete one.
    if metadata.size.is_none_or(|size| partial.length > size) {
        partial.truncate(progress).map_err(disk_error)?;
    }

    let remaining = metadata.size.unwrap_or_default().saturating_sub(partial.length);
    if let Some(free) = free_bytes(folder).filter(|free| *free < remaining) {
        let remaining = number::bytes(remaining);
        let free = number::bytes(free);
        let folder = folder.display();
        let message = format!("{remaining} are still to download, and {folder} has {free} free");
        return Err(HubError::permanent(message).help("set HF_HOME to move the cache"));
    }

    // There are at most two attempts. If a resumed download fails verification, its old part may be corrupt, so it is
    // repeated from the start. A download from the start that fails verification is an error.
    for is_resumed in [partial.length > 0, false] {
        let size = partial.download_rest(client, url, metadata.size, progress)?;
        let Some(mismatch) = partial.mismatch(metadata, size) else {
            break;
        };
        partial.truncate(progress).map_err(disk_error)?;
        if !is_resumed {
            let message = format!("the download from {} is corrupt: {mismatch}", client.settings.endpoint);
            let help = "rerun the command; a proxy may be altering files";
            return Err(HubError::permanent(message).help(help));
        }
    }

    partial.file.sync_all().map_err(disk_error)?;
    fs::rename(&path, blob).map_err(disk_error)
}

/// Returns the free bytes on a folder's disk, if the file system reports them.
pub fn free_bytes(folder: &Path) -> Option<u64> {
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
    fn open(path: &Path, progress: &dyn Progress) -> std::io::Result<PartialFile> {
        let mut options = OpenOptions::new();
        let mut file = options.read(true).append(true).create(true).open(path)?;
        let mut hash = Sha256::new();
        let length = std::io::copy(&mut BufReader::with_capacity(1 << 18, &mut file), &mut hash)?;
        progress.skip(length);
        Ok(PartialFile { file, length, hash })
    }

    fn truncate(&mut self, progress: &dyn Progress) -> std::io::Result<()> {
        progress.advance(-(self.length as i64));
        self.length = 0;
        self.hash = Sha256::new();
        self.file.set_len(0)
    }

    /// Downloads the remaining bytes, reconnecting as needed. Returns the file's size, if known by then.
    fn download_rest(
        &mut self,
        client: &Client,
        url: &Url,
        mut size: Option<u64>,
        progress: &dyn Progress,
    ) -> Result<Option<u64>, HubError> {
        let mut farthest = self.length;
        let mut failures_without_progress = 0;
        while size.is_none_or(|size| self.length < size) {
            let Err(failure) = self.fetch(client, url, &mut size, progress) else {
                break;
            };
            failures_without_progress = if self.length > farthest { 0 } else { failures_without_progress + 1 };
            farthest = farthest.max(self.length);
            if !failure.is_retryable || failures_without_progress == MAX_TRIES {
                return Err(failure);
            }
            std::thread::sleep(RETRY_PAUSE);
        }
        Ok(size)
    }

    /// Verifies size and hash, and describes a mismatch.
    fn mismatch(&mut self, metadata: &FileMetadata, size: Option<u64>) -> Option<String> {
        if let Some(size) = size.filter(|size| *size != self.length) {
            return Some(format!("{} bytes of {size}", self.length));
        }

        let content = format!("{:x}", self.hash.clone().finalize());
        let fits = metadata.matches_hash(&content, self.git_object_hash().as_deref());
        (!fits).then(|| format!("its SHA-256 is {content}, not {}", metadata.etag))
    }

    /// Downloads over one connection. A premature end is a retryable error.
    fn fetch(
        &mut self,
        client: &Client,
        url: &Url,
        size: &mut Option<u64>,
        progress: &dyn Progress,
    ) -> Result<(), HubError> {
        let response = client.send(RequestKind::From(self.length), url)?;
        let disk_error = |e| HubError::disk(&client.settings.cache.clone().unwrap_or_default(), &e);

        // Some servers ignore the Range header and send the whole file.
        if response.status() != 206 && self.length > 0 {
            self.truncate(progress).map_err(disk_error)?;
        }
        let rest = response.header("Content-Length").and_then(|count| count.parse::<u64>().ok());
        *size = size.or(rest.map(|rest| self.length + rest));

        let mut buffer = vec![0; 1 << 18];
        let mut reader = response.into_reader();
        loop {
            let count = match reader.read(&mut buffer) {
                Ok(0) => break,
                Ok(count) => count,
                Err(e) if e.kind() == ErrorKind::Interrupted => continue,
                Err(e) => return Err(self.connection_error(client, &e.to_string())),
            };
            self.file.write_all(&buffer[..count]).map_err(disk_error)?;
            self.hash.update(&buffer[..count]);
            self.length += count as u64;
            progress.advance(count as i64);
        }

        if size.is_some_and(|size| self.length < size) {
            Err(self.connection_error(client, "it ended early"))
        } else {
            Ok(())
        }
    }

    fn connection_error(&self, client: &Client, why: &str) -> HubError {
        let endpoint = &client.settings.endpoint;
        let length = self.length;
        let message = format!("the connection to {endpoint} broke after {length} bytes ({why})");
        HubError::transient(message).help("the partial download is kept; rerun the command to resume it")
    }

    /// Returns the SHA-256 of the content as a git blob, if it is small enough to be one.
    fn git_object_hash(&mut self) -> Option<String> {
        if self.length > MAX_GIT_FILE_BYTES {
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
