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
const MAX_LIST_BYTES: u64 = 1 << 27;

/// Response of the hub's revision API.
#[derive(Deserialize)]
struct RevisionInfo {
    sha: String,
    #[serde(default)]
    siblings: Vec<Sibling>,
}

/// A file of the revision, in the API's terms.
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
        let mut url = client.url(&parts)?;
        url.set_query(Some("blobs=true"));

        let response = client.send(RequestKind::Text, &url)?;
        let response = BufReader::new(response.into_body().into_reader().take(MAX_LIST_BYTES));
        let info: Option<RevisionInfo> = serde_json::from_reader(response).ok();
        let info = info.filter(|info| info.sha.chars().all(|c| c.is_ascii_alphanumeric()));
        let info = info.filter(|info| !info.sha.is_empty()).ok_or_else(|| {
            let message = format!("{} does not respond like a Hugging Face hub", settings.endpoint);
            HubError::permanent(message).help("a proxy that requires a login may have answered; check HF_ENDPOINT")
        })?;

        let entries = info.siblings.into_iter();
        let entries: Vec<Sibling> = entries.filter(|entry| cache::is_inside(&entry.rfilename)).collect();
        let repo = CachedRepo::new(cache, name);
        Ok(Remote {
            client,
            snapshot: repo.snapshot_at(&info.sha),
            repo,
            commit: info.sha,
            _requests: requests,
            sizes: entries.iter().filter_map(|entry| Some((entry.rfilename.clone(), entry.size?))).collect(),
            files: entries.into_iter().map(|entry| entry.rfilename).collect(),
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

        let id = &self.client.name.id;
        let endpoint = &self.client.settings.endpoint;
        let total: Option<u64> = absent.iter().map(|f| self.sizes.get(*f).copied()).sum();
        let size = total.map(|total| format!(", {}", number::bytes(total)));
        let size = size.unwrap_or_default();
        let count = number::count(absent.len(), "file");
        let observer = self.client.observer;
        observer.message(&format!("downloading {id} ({count}{size}) from {endpoint}"));

        let cache = self.client.settings.cache.as_deref();
        if let (Some(free), Some(total)) = (cache.and_then(rlhf_base::disk::free_bytes), total)
            && free < total
        {
            let free = number::bytes(free);
            observer.message(&format!("{free} is free; set HF_HOME to move the cache"));
        }

        let progress = observer.begin(Task::Download { total });
        for file in absent {
            progress.label(file);
            self.fetch_file(file, &*progress)?;
        }
        Ok(())
    }

    /// Records the downloaded commit as the revision's snapshot, and returns its folder.
    pub fn finish(self) -> Result<PathBuf, HubError> {
        let folder = self.snapshot.folder;
        match self.repo.record_commit(&self.commit, &self.files) {
            Err(e) if !folder.is_dir() => Err(HubError::disk(&folder, &e)),
            // With a read-only cache, the hub is asked again next time.
            _ => Ok(folder),
        }
    }

    fn fetch_file(&self, file: &str, progress: &dyn Progress) -> Result<(), HubError> {
        if self.snapshot.has(file) {
            return Ok(());
        }

        let page = self.client.name.page();
        let parts = page.split('/').chain(["resolve", &self.commit]);
        let parts: Vec<&str> = parts.chain(file.split('/')).collect();
        let url = self.client.url(&parts)?;
        let response = self.client.send(RequestKind::Head, &url)?;
        let metadata = FileMetadata::of(&response).ok_or_else(|| {
            let endpoint = &self.client.settings.endpoint;
            let message = format!("{endpoint} sent no ETag, which a hub always does");
            HubError::permanent(message).help("set HF_ENDPOINT to the hub or a mirror of it")
        })?;

        let name = &self.client.name.id;
        let size = metadata.size;
        if !self.sizes.contains_key(file)
            && let Some(size) = size
        {
            progress.extend(size);
        }

        let report_wait = || {
            let line = format!("waiting for another download of {name}'s {file}");
            self.client.observer.message(&line);
        };
        let disk_error = |e| HubError::disk(&self.snapshot.folder, &e);
        let _lock = self.repo.lock(&metadata.etag, &report_wait).map_err(disk_error)?;

        let blob = self.repo.blob(&metadata.etag);
        if blob.exists() {
            progress.skip(size.unwrap_or_default())
        } else {
            blob::download(&self.client, &url, &metadata, &blob, progress)?
        }
        let linked = self.repo.link(&metadata.etag, &self.snapshot, file);
        linked.map_err(disk_error)
    }
}

/// Reports that the cached snapshot is used, since the file list could not be fetched.
pub fn report_fallback(error: &HubError, settings: &Settings, name: &RepoId, observer: &dyn Observer) {
    // A user who set offline mode needs no message.
    if settings.offline.is_none() {
        let message = &error.message;
        let id = &name.id;
        observer.message(&format!("{message}: using the cached copy of {id}"));
    }
}
