//! A repository revision on the hub: lists its files and downloads them into the cache.

use std::collections::HashMap;
use std::io::{BufReader, Read};
use std::path::PathBuf;

use rlhf_graph::display::number;
use serde::Deserialize;

use super::blob::{self, FileMetadata};
use super::cache::{self, CachedRepo, Snapshot};
use super::client::{Client, RequestKind};
use super::error::HubError;
use super::progress::{Observer, Progress, Task};
use super::repo_id::{RepoId, RepoKind};
use super::settings::Settings;

/// A revision on the hub whose files are known.
pub struct Remote<'s> {
    client: Client<'s>,
    repo: CachedRepo,
    commit: String,
    /// The commit's place in the cache.
    pub snapshot: Snapshot,
    /// Paths of all files in the revision.
    pub files: Vec<String>,
    /// File sizes in bytes; some mirrors omit them.
    sizes: HashMap<String, u64>,
    _requests: Box<dyn Progress>,
}

/// Maximum bytes of a file list, enough for 100,000 files.
const LONGEST: u64 = 1 << 27;

/// Response of the hub's revision API.
#[derive(Deserialize)]
struct Info {
    sha: String,
    #[serde(default)]
    siblings: Vec<Sibling>,
}

#[derive(Deserialize)]
struct Sibling {
    rfilename: String,
    size: Option<u64>,
}

impl<'s> Remote<'s> {
    /// Requests the revision's file list.
    pub fn open(settings: &'s Settings, name: &'s RepoId, observer: &'s dyn Observer) -> Result<Remote<'s>, HubError> {
        if let Some(variable) = settings.offline {
            return Err(HubError::permanent(format!("{variable} forbids it")));
        }
        let no_cache = || HubError::permanent("neither HF_HOME nor HOME is set");
        let cache = settings.cache.as_deref().ok_or_else(no_cache)?;
        let requests = observer.begin(Task::HubRequests);
        let client = Client::new(settings, name, observer);
        let kind = match name.kind {
            RepoKind::Model => "models",
            RepoKind::Dataset => "datasets",
        };
        let parts = ["api", kind].into_iter().chain(name.id.split('/'));
        let parts: Vec<&str> = parts.chain(["revision", &name.revision]).collect();
        let mut url = client.address(&parts)?;
        url.set_query(Some("blobs=true"));
        let answer = client.send(RequestKind::Text, &url)?;
        let answer = BufReader::new(answer.into_reader().take(LONGEST));
        let info: Option<Info> = serde_json::from_reader(answer).ok();
        let info = info.filter(|info| info.sha.chars().all(|c| c.is_ascii_alphanumeric()));
        let info = info.filter(|info| !info.sha.is_empty()).ok_or_else(|| {
            let what = format!("{} does not respond like a Hugging Face hub", settings.endpoint);
            HubError::permanent(what).help("a proxy that requires a login may have answered; check HF_ENDPOINT")
        })?;
        let known = info.siblings.into_iter();
        let known: Vec<Sibling> = known.filter(|s| cache::is_inside(&s.rfilename)).collect();
        let repo = CachedRepo::new(cache, name);
        Ok(Remote {
            client,
            snapshot: repo.at(&info.sha),
            repo,
            commit: info.sha,
            _requests: requests,
            sizes: known.iter().filter_map(|s| Some((s.rfilename.clone(), s.size?))).collect(),
            files: known.into_iter().map(|s| s.rfilename).collect(),
        })
    }

    /// Downloads a small file into the cache and returns its text.
    pub fn text(&self, file: &str) -> Result<String, HubError> {
        self.fetch_file(file, &())?;
        let path = self.snapshot.folder.join(file);
        std::fs::read_to_string(&path).map_err(|e| HubError::disk(&path, &e))
    }

    /// Downloads the files that are not in the cache yet.
    pub fn download(&self, files: &[&str]) -> Result<(), HubError> {
        let absent = files.iter().filter(|file| !self.snapshot.has(file));
        let absent: Vec<&str> = absent.copied().collect();
        if absent.is_empty() {
            return Ok(());
        }
        let (id, endpoint) = (&self.client.name.id, &self.client.settings.endpoint);
        let total: Option<u64> = absent.iter().map(|f| self.sizes.get(*f).copied()).sum();
        let size = total.map(|total| format!(", {}", number::bytes(total)));
        let size = size.unwrap_or_default();
        let count = number::count(absent.len(), "file");
        let observer = self.client.observer;
        observer.message(&format!("downloading {id} ({count}{size}) from {endpoint}"));
        let cache = self.client.settings.cache.as_deref();
        if let (Some(free), Some(total)) = (cache.and_then(blob::free), total)
            && free < total
        {
            let free = number::bytes(free);
            observer.message(&format!("{free} is free; set HF_HOME to move the cache"));
        }
        let bar = observer.begin(Task::Download { total });
        for file in absent {
            bar.label(file);
            self.fetch_file(file, &*bar)?;
        }
        Ok(())
    }

    /// Records the downloaded commit as the revision's snapshot, and returns its folder.
    pub fn keep(self) -> Result<PathBuf, HubError> {
        let folder = self.snapshot.folder;
        let kept = self.repo.keep(&self.commit, &self.files);
        match kept {
            Err(e) if !folder.is_dir() => Err(HubError::disk(&folder, &e)),
            // With a read-only cache, the hub is asked again next time.
            _ => Ok(folder),
        }
    }

    fn fetch_file(&self, file: &str, bar: &dyn Progress) -> Result<(), HubError> {
        if self.snapshot.has(file) {
            return Ok(());
        }
        let page = self.client.name.page();
        let parts = page.split('/').chain(["resolve", &self.commit]);
        let parts: Vec<&str> = parts.chain(file.split('/')).collect();
        let url = self.client.address(&parts)?;
        let answer = self.client.send(RequestKind::Head, &url)?;
        let metadata = FileMetadata::of(&answer).ok_or_else(|| {
            let endpoint = &self.client.settings.endpoint;
            let what = format!("{endpoint} sent no ETag, which a hub always does");
            HubError::permanent(what).help("set HF_ENDPOINT to the hub or a mirror of it")
        })?;
        let (name, size) = (&self.client.name.id, metadata.size);
        if let (false, Some(size)) = (self.sizes.contains_key(file), size) {
            bar.extend(size);
        }
        let waiting = || {
            let line = format!("waiting for another download of {name}'s {file}");
            self.client.observer.message(&line);
        };
        let disk = |e| HubError::disk(&self.snapshot.folder, &e);
        let _lock = self.repo.lock(&metadata.etag, &waiting).map_err(disk)?;
        let blob = self.repo.blob(&metadata.etag);
        if blob.exists() {
            bar.skip(size.unwrap_or_default())
        } else {
            blob::download(&self.client, &url, &metadata, &blob, bar)?
        }
        let linked = self.repo.link(&metadata.etag, &self.snapshot, file);
        linked.map_err(disk)
    }
}

/// Reports that the cached snapshot is used, since the file list could not be fetched.
pub fn report_fallback(error: &HubError, settings: &Settings, name: &RepoId, to: &dyn Observer) {
    // A user who set offline mode needs no message.
    if settings.offline.is_none() {
        let (what, id) = (&error.what, &name.id);
        to.message(&format!("{what}: using the cached copy of {id}"));
    }
}
