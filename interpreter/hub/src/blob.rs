//! One file's content, from the hub to its place in the cache: whole and as the hub has it, or not at all.

use std::fs::{self, File, OpenOptions};
use std::io::{ErrorKind, Read, Seek, Write};
use std::path::Path;
use std::time::Duration;

use rlhf_lang::display::number;
use rustix::fs::statvfs;
use sha2::{Digest, Sha256};
use ureq::Response;
use url::Url;

use super::progress::Progress;
use super::refused::Refused;
use super::web::{Ask, Web};

/// How often a connection may break without a byte in between.
const TRIES: u32 = 5;
const PAUSE: Duration = Duration::from_secs(1);
/// Files up to this size may be in the repository itself, where other hashes count.
const SMALL: u64 = 10 << 20;

/// What the hub says of a file before it sends it.
pub struct FileMetadata {
    /// Names the content. Of a large file it is its SHA-256.
    pub etag: String,
    pub size: Option<u64>,
}

impl FileMetadata {
    /// Reads the headers as huggingface_hub does; none where they do not say what the content is.
    pub fn of(answer: &Response) -> Option<FileMetadata> {
        let linked = answer.header("X-Linked-Etag");
        let etag = linked.or_else(|| answer.header("ETag"))?;
        let etag = etag.trim_start_matches("W/").trim_matches('"');
        // It becomes the name of a file.
        let is_name = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
        let is_name = !etag.starts_with('.') && etag.chars().all(is_name);
        let redirected = (300..400).contains(&answer.status());
        let own = answer.header("Content-Length").filter(|_| !redirected);
        let size = answer.header("X-Linked-Size").or(own);
        (is_name && !etag.is_empty()).then(|| FileMetadata {
            etag: etag.into(),
            size: size.and_then(|size| size.parse().ok()),
        })
    }

    /// Whether a content with these hashes is the one that was promised. Only what looks like a SHA-256 can be held
    /// against it: that of the content, or, of a small file, that of git's object.
    fn fit(&self, content: &str, object: Option<&str>) -> bool {
        let is_hash = self.etag.len() == 64 && self.etag.chars().all(|c| c.is_ascii_hexdigit());
        !is_hash || self.etag == content || Some(&*self.etag) == object
    }
}

/// Downloads a file to `blob`. What an earlier attempt left is not fetched again.
pub fn download(
    web: &Web,
    url: &Url,
    facts: &FileMetadata,
    blob: &Path,
    bar: &dyn Progress,
) -> Result<(), Refused> {
    let path = blob.with_file_name(format!("{}.incomplete", facts.etag));
    let disk = |e| Refused::disk(&path, &e);
    let folder = blob.parent().unwrap_or(blob);
    fs::create_dir_all(folder).map_err(disk)?;
    let mut part = Part::open(&path, bar).map_err(disk)?;
    // Without its size nobody knows whether a part is all.
    if facts.size.is_none_or(|size| part.length > size) {
        part.empty(bar).map_err(disk)?;
    }
    let more = facts.size.unwrap_or_default().saturating_sub(part.length);
    if let Some(free) = free(folder).filter(|free| *free < more) {
        let (more, free, folder) = (number::bytes(more), number::bytes(free), folder.display());
        let what = format!("{more} are missing, and {folder} has room for {free}");
        return Err(Refused::last(what).help("HF_HOME names another place for the cache"));
    }
    // What an earlier attempt left may be what is wrong.
    for old in [part.length > 0, false] {
        let size = part.fill(web, url, facts.size, bar)?;
        let Some(damage) = part.damage(facts, size) else {
            break;
        };
        part.empty(bar).map_err(disk)?;
        if !old {
            let what = format!("what {} sent is damaged: {damage}", web.settings.endpoint);
            let help = "start again with the same command; a proxy on the way may change files";
            return Err(Refused::last(what).help(help));
        }
    }
    part.file.sync_all().map_err(disk)?;
    fs::rename(&path, blob).map_err(disk)
}

/// The room on a folder's disk; none where the file system does not say it.
pub fn free(folder: &Path) -> Option<u64> {
    let disk = statvfs(folder).ok()?;
    (disk.f_blocks > 0).then(|| disk.f_bavail.saturating_mul(disk.f_frsize))
}

/// What has arrived of a file.
struct Part {
    file: File,
    length: u64,
    hash: Sha256,
}

impl Part {
    fn open(path: &Path, bar: &dyn Progress) -> std::io::Result<Part> {
        let mut options = OpenOptions::new();
        let file = options.read(true).append(true).create(true).open(path)?;
        let mut part = Part {
            file,
            length: 0,
            hash: Sha256::new(),
        };
        let mut buffer = vec![0; 1 << 18];
        loop {
            match part.file.read(&mut buffer)? {
                0 => break,
                n => {
                    part.hash.update(&buffer[..n]);
                    part.length += n as u64;
                }
            }
        }
        bar.skip(part.length);
        Ok(part)
    }

    fn empty(&mut self, bar: &dyn Progress) -> std::io::Result<()> {
        bar.advance(-(self.length as i64));
        (self.length, self.hash) = (0, Sha256::new());
        self.file.set_len(0)
    }

    /// Fetches what is missing, over as many connections as it takes. Gives the size as it is known then.
    fn fill(
        &mut self,
        web: &Web,
        url: &Url,
        mut size: Option<u64>,
        bar: &dyn Progress,
    ) -> Result<Option<u64>, Refused> {
        let (mut farthest, mut tries) = (self.length, 0);
        while size.is_none_or(|size| self.length < size) {
            let Err(refused) = self.fetch(web, url, &mut size, bar) else {
                break;
            };
            tries = if self.length > farthest { 0 } else { tries + 1 };
            farthest = farthest.max(self.length);
            if !refused.again || tries == TRIES {
                return Err(refused);
            }
            std::thread::sleep(PAUSE);
        }
        Ok(size)
    }

    /// What is wrong with the content, if anything is.
    fn damage(&mut self, facts: &FileMetadata, size: Option<u64>) -> Option<String> {
        if let Some(size) = size.filter(|size| *size != self.length) {
            return Some(format!("{} bytes of {size}", self.length));
        }
        let content = format!("{:x}", self.hash.clone().finalize());
        let fits = facts.fit(&content, self.object().as_deref());
        (!fits).then(|| format!("its SHA-256 is {content}, not {}", facts.etag))
    }

    /// One connection's worth. An end before all has come is a break.
    fn fetch(
        &mut self,
        web: &Web,
        url: &Url,
        size: &mut Option<u64>,
        bar: &dyn Progress,
    ) -> Result<(), Refused> {
        let answer = web.ask(Ask::From(self.length), url)?;
        let disk = |e| Refused::disk(&web.settings.cache.clone().unwrap_or_default(), &e);
        // The rest was asked for, and some servers send all.
        if answer.status() != 206 && self.length > 0 {
            self.empty(bar).map_err(disk)?;
        }
        let rest = answer
            .header("Content-Length")
            .and_then(|n| n.parse::<u64>().ok());
        *size = size.or(rest.map(|rest| self.length + rest));
        let mut buffer = vec![0; 1 << 18];
        let mut reader = answer.into_reader();
        loop {
            let n = match reader.read(&mut buffer) {
                Ok(0) => break,
                Ok(n) => n,
                Err(e) if e.kind() == ErrorKind::Interrupted => continue,
                Err(e) => return Err(self.broken(web, &e.to_string())),
            };
            self.file.write_all(&buffer[..n]).map_err(disk)?;
            self.hash.update(&buffer[..n]);
            self.length += n as u64;
            bar.advance(n as i64);
        }
        if size.is_some_and(|size| self.length < size) {
            Err(self.broken(web, "it ended early"))
        } else {
            Ok(())
        }
    }

    fn broken(&self, web: &Web, why: &str) -> Refused {
        let endpoint = &web.settings.endpoint;
        let length = self.length;
        let what = format!("the connection to {endpoint} broke after {length} bytes ({why})");
        Refused::passing(what).help("what has arrived is kept, so the same command resumes there")
    }

    /// The SHA-256 of git's object with this content, if it is small enough to be one.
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
