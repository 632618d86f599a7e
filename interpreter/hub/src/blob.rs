//! Resumable download of one file into the cache. The blob appears only when it is complete and verified.
//!
//! On GPFS, Lustre and some NFS mounts, a lock excludes only the processes of one machine. So every download writes to a
//! partial file of its own, and resumes by copying another one, whose writer may still be at work. Only if the disk has no
//! room for a copy does it take the other file over, which stops that writer.

use std::fs::{self, File, Permissions};
use std::io::{BufReader, ErrorKind, Read, Seek, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use digest_io::IoWrapper;
use rlhf_base::disk::free_bytes;
use rlhf_graph::display::number;
use rlhf_http::{Fault, Response, header};
use sha2::{Digest, Sha256};
use url::Url;

use super::client::{Client, RequestKind};
use super::error::HubError;
use super::integrity;
use super::progress::Progress;

/// Consecutive connection failures without progress after which a download fails.
const MAX_TRIES: u32 = 5;
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const BUFFER_BYTES: usize = 1 << 18;
/// Maximum size of a file stored in git rather than LFS; its ETag is the hash of the git object.
const MAX_GIT_FILE_BYTES: u64 = 10 << 20;
/// A partial file is named `ETAG.rlhf-RANDOM.incomplete`. Those of huggingface_hub and of earlier versions lack the infix.
const PARTIAL_INFIX: &str = ".rlhf-";
const PARTIAL_SUFFIX: &str = ".incomplete";
/// A partial file that has not changed for this long has no writer any more.
const ABANDONED_AFTER: Duration = Duration::from_secs(600);
/// Interval at which a download looks whether its partial file is still its own.
const OWNERSHIP_INTERVAL: Duration = Duration::from_secs(1);

/// A file's metadata, from the response to a HEAD request.
pub struct FileMetadata {
    /// Content id; for an LFS file, its SHA-256.
    pub etag: String,
    pub size: Option<u64>,
}

impl FileMetadata {
    /// Parses the headers as huggingface_hub does; `None` without a valid ETag.
    pub fn of(response: &Response) -> Option<FileMetadata> {
        let linked = header(response, "X-Linked-Etag");
        let etag = linked.or_else(|| header(response, "ETag"))?;
        let etag = etag.trim_start_matches("W/").trim_matches('"');
        // The ETag becomes a file name.
        let is_safe = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
        if etag.is_empty() || etag.starts_with('.') || !etag.chars().all(is_safe) {
            return None;
        }

        // The `Content-Length` of a redirect is that of its own body, not of the file.
        let redirected = response.status().is_redirection();
        let content_length = if redirected { None } else { header(response, "Content-Length") };
        let size = header(response, "X-Linked-Size").or(content_length);
        Some(FileMetadata { etag: etag.into(), size: size.and_then(|size| size.parse().ok()) })
    }

    /// Whether the ETag matches the hash of the content or, for a small file, of its git object. An ETag that is no SHA-256
    /// always matches.
    fn matches_hash(&self, content: &str, object: Option<&str>) -> bool {
        !integrity::is_sha256(&self.etag) || self.etag == content || Some(&*self.etag) == object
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
    let folder = blob.parent().unwrap_or(blob);
    let disk_error = |e| HubError::disk(blob, &e);
    fs::create_dir_all(folder).map_err(disk_error)?;

    let earlier = longest_partial(folder, metadata);
    let is_earlier = |file: &FoundPartial| earlier.as_ref().is_some_and(|earlier| earlier.path == file.path);
    remove_partial_files(folder, &metadata.etag, |file| file.is_abandoned && !is_earlier(file));
    let size = metadata.size.unwrap_or_default();
    let resumed_bytes = earlier.as_ref().map_or(0, |earlier| earlier.length);
    check_space(folder, size - resumed_bytes)?;

    let mut partial = PartialFile::create(folder, &metadata.etag).map_err(disk_error)?;
    let resumed = match &earlier {
        Some(earlier) if check_space(folder, size).is_err() => partial.take_over(earlier, progress),
        Some(earlier) => partial.copy(earlier, progress),
        None => Ok(()),
    };
    let outcome = resumed.map_err(disk_error).and_then(|()| {
        partial.complete(client, url, metadata, progress)?;
        partial.file.sync_all().map_err(disk_error)?;
        fs::rename(&partial.path, blob).map_err(disk_error)
    });
    match outcome {
        Ok(()) => integrity::record_verified(blob),
        // Another machine has finished first, and has removed this download's file.
        Err(_) if blob.exists() => {}
        Err(error) => {
            // Keep one partial file, unless another one has grown meanwhile.
            let is_outdated = |file: &FoundPartial| {
                if file.path == partial.path {
                    file.length == 0
                } else {
                    file.length <= resumed_bytes.min(partial.length)
                }
            };
            remove_partial_files(folder, &metadata.etag, |file| file.is_from_rlhf && is_outdated(file));
            return Err(error);
        }
    }

    remove_partial_files(folder, &metadata.etag, |file| file.is_from_rlhf || file.is_abandoned);
    Ok(())
}

fn check_space(folder: &Path, needed: u64) -> Result<(), HubError> {
    let Some(free) = free_bytes(folder).filter(|free| *free < needed) else { return Ok(()) };
    let message = format!(
        "{} are still to download, and {} has {} free",
        number::bytes(needed),
        folder.display(),
        number::bytes(free)
    );
    Err(HubError::permanent(message).help("set HF_HOME to move the cache"))
}

/// A partial download in the cache.
struct FoundPartial {
    path: PathBuf,
    length: u64,
    is_from_rlhf: bool,
    is_abandoned: bool,
}

fn partial_files(folder: &Path, etag: &str) -> Vec<FoundPartial> {
    let found = |entry: fs::DirEntry| {
        let name = entry.file_name().into_string().ok()?;
        let rest = name.strip_prefix(etag).filter(|rest| rest.starts_with('.') && rest.ends_with(PARTIAL_SUFFIX))?;
        let metadata = entry.metadata().ok().filter(fs::Metadata::is_file)?;
        Some(FoundPartial {
            path: entry.path(),
            length: metadata.len(),
            is_from_rlhf: rest.starts_with(PARTIAL_INFIX),
            is_abandoned: metadata.modified().ok()?.elapsed().is_ok_and(|age| age > ABANDONED_AFTER),
        })
    };
    fs::read_dir(folder).into_iter().flatten().flatten().filter_map(found).collect()
}

/// The partial download from which a new one resumes. Without the size, a partial file cannot be told from a complete one.
fn longest_partial(folder: &Path, metadata: &FileMetadata) -> Option<FoundPartial> {
    let size = metadata.size?;
    let files = partial_files(folder, &metadata.etag).into_iter();
    files.filter(|file| (1..=size).contains(&file.length)).max_by_key(|file| file.length)
}

fn remove_partial_files(folder: &Path, etag: &str, is_removed: impl Fn(&FoundPartial) -> bool) {
    for file in partial_files(folder, etag).into_iter().filter(is_removed) {
        // The file may be gone already, or belong to another user.
        let _ = fs::remove_file(file.path);
    }
}

/// A partly downloaded file with its running hash.
struct PartialFile {
    path: PathBuf,
    file: File,
    length: u64,
    hash: Sha256,
    /// Whether it was another download's file, so that only the bytes on the disk can be trusted.
    is_taken_over: bool,
}

impl PartialFile {
    fn create(folder: &Path, etag: &str) -> std::io::Result<PartialFile> {
        let (file, path) = tempfile::Builder::new()
            .prefix(&format!("{etag}{PARTIAL_INFIX}"))
            .suffix(PARTIAL_SUFFIX)
            .append(true)
            // The umask decides whether users who share the cache can read the blob.
            .permissions(Permissions::from_mode(0o666))
            .tempfile_in(folder)?
            .keep()?;
        Ok(PartialFile { path, file, length: 0, hash: Sha256::new(), is_taken_over: false })
    }

    /// Fills the file with the whole, verified content.
    fn complete(
        &mut self,
        client: &Client,
        url: &Url,
        metadata: &FileMetadata,
        progress: &dyn Progress,
    ) -> Result<(), HubError> {
        let path = self.path.clone();
        let disk_error = |e| HubError::disk(&path, &e);

        // There are at most two attempts. If a resumed download fails verification, its old part may be corrupt, so it is
        // repeated from the start. A download from the start that fails verification is an error.
        loop {
            let is_resumed = self.length > 0;
            let size = self.download_rest(client, url, metadata.size, progress)?;
            if self.is_taken_over {
                self.read_back().map_err(disk_error)?;
            }
            let Some(mismatch) = self.mismatch(metadata, size) else { return Ok(()) };
            self.truncate(progress).map_err(disk_error)?;
            if !is_resumed {
                let message = format!("the download from {} is corrupt: {mismatch}", client.settings.endpoint);
                return Err(HubError::permanent(message).help("rerun the command; a proxy may be altering files"));
            }
        }
    }

    /// Begins the file with what another download has fetched.
    fn copy(&mut self, earlier: &FoundPartial, progress: &dyn Progress) -> std::io::Result<()> {
        let Ok(source) = File::open(&earlier.path) else { return Ok(()) };
        let mut source = source.take(earlier.length);
        let mut buffer = vec![0; BUFFER_BYTES];
        // If the source cannot be read to its end, the download begins earlier.
        while let Ok(count @ 1..) = source.read(&mut buffer) {
            self.append(&buffer[..count])?;
            progress.skip(count as u64);
        }
        if earlier.is_abandoned {
            let _ = fs::remove_file(&earlier.path);
        }
        Ok(())
    }

    /// Continues another download's file under this one's name.
    fn take_over(&mut self, earlier: &FoundPartial, progress: &dyn Progress) -> std::io::Result<()> {
        fs::rename(&earlier.path, &self.path)?;
        self.file = File::options().read(true).append(true).open(&self.path)?;
        self.length = self.file.metadata()?.len();
        self.is_taken_over = true;
        progress.skip(self.length);
        Ok(())
    }

    /// Takes the length and the hash from the disk.
    fn read_back(&mut self) -> std::io::Result<()> {
        let mut hash = IoWrapper(Sha256::new());
        self.file.rewind()?;
        self.length = std::io::copy(&mut BufReader::with_capacity(BUFFER_BYTES, &self.file), &mut hash)?;
        self.hash = hash.0;
        Ok(())
    }

    fn append(&mut self, bytes: &[u8]) -> std::io::Result<()> {
        self.file.write_all(bytes)?;
        self.hash.update(bytes);
        self.length += bytes.len() as u64;
        Ok(())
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

        let content = hex::encode(self.hash.clone().finalize());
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
        let rest = header(&response, "Content-Length").and_then(|count| count.parse::<u64>().ok());
        *size = size.or(rest.map(|rest| self.length + rest));

        let mut buffer = vec![0; BUFFER_BYTES];
        let mut reader = response.into_body().into_reader();
        let mut looked = Instant::now();
        loop {
            let count = match reader.read(&mut buffer) {
                Ok(0) => break,
                Ok(count) => count,
                Err(e) if e.kind() == ErrorKind::Interrupted => continue,
                Err(e) => return Err(self.connection_error(client, &Fault::of(e).reason)),
            };
            if looked.elapsed() > OWNERSHIP_INTERVAL {
                self.check_ownership()?;
                looked = Instant::now();
            }
            self.append(&buffer[..count]).map_err(disk_error)?;
            progress.advance(count as i64);
        }

        if size.is_some_and(|size| self.length < size) {
            Err(self.connection_error(client, "it ended early"))
        } else {
            Ok(())
        }
    }

    /// Fails if another download has finished first, or has taken this one's file over.
    fn check_ownership(&self) -> Result<(), HubError> {
        if self.path.exists() {
            return Ok(());
        }
        let message = format!("another process has removed or taken over {}", self.path.display());
        Err(HubError::permanent(message).help("rerun the command when the other download has finished"))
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
        Some(hex::encode(hash.finalize()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn taken_over_file_is_verified_as_it_is_on_the_disk() {
        let folder = tempfile::tempdir().unwrap();
        let metadata = FileMetadata { etag: hex::encode(Sha256::digest("first, second")), size: Some(13) };
        let mut other = PartialFile::create(folder.path(), &metadata.etag).unwrap();
        other.append(b"first, ").unwrap();

        let earlier = longest_partial(folder.path(), &metadata).unwrap();
        let mut partial = PartialFile::create(folder.path(), &metadata.etag).unwrap();
        partial.take_over(&earlier, &()).unwrap();
        assert!(other.check_ownership().is_err());
        partial.append(b"second").unwrap();
        partial.read_back().unwrap();
        assert_eq!(partial.mismatch(&metadata, metadata.size), None);

        // The other writer has not noticed yet.
        other.append(b"sec").unwrap();
        partial.read_back().unwrap();
        assert_eq!(partial.mismatch(&metadata, metadata.size).as_deref(), Some("16 bytes of 13"));
    }
}
