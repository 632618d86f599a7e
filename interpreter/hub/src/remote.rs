//! What the hub has under a name, and how it gets into the cache.

use std::collections::HashMap;
use std::io::{BufReader, Read};
use std::path::{Path, PathBuf};

use rlhf_lang::display::number;
use serde::Deserialize;

use super::blob::{self, FileMetadata};
use super::cache::{self, CachedRepo, Snapshot};
use super::name::{Name, RepoKind};
use super::progress::{Observer, Progress, Task};
use super::refused::Refused;
use super::settings::Settings;
use super::web::{Ask, Web};

/// A revision on the hub whose files are known.
pub struct Remote<'s> {
    web: Web<'s>,
    repo: CachedRepo,
    commit: String,
    snapshot: Snapshot,
    /// The paths of its files.
    pub files: Vec<String>,
    /// Of mirrors only some say them.
    sizes: HashMap<String, u64>,
    _requests: Box<dyn Progress>,
}

/// Bytes of a list of files; that of a hundred thousand has less.
const LONGEST: u64 = 1 << 27;

/// The hub's answer about a revision.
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
    /// Asks the hub what files there are.
    pub fn open(
        settings: &'s Settings,
        name: &'s Name,
        observer: &'s dyn Observer,
    ) -> Result<Remote<'s>, Refused> {
        if let Some(variable) = settings.offline {
            return Err(Refused::last(format!("{variable} forbids it")));
        }
        let no_cache = || Refused::last("neither HF_HOME nor HOME is set");
        let cache = settings.cache.as_deref().ok_or_else(no_cache)?;
        let requests = observer.begin(Task::HubRequests);
        let web = Web::new(settings, name, observer);
        let kind = match name.kind {
            RepoKind::Model => "models",
            RepoKind::Dataset => "datasets",
        };
        let parts = ["api", kind].into_iter().chain(name.id.split('/'));
        let parts: Vec<&str> = parts.chain(["revision", &name.revision]).collect();
        let mut url = web.address(&parts)?;
        url.set_query(Some("blobs=true"));
        let answer = web.ask(Ask::Text, &url)?;
        let answer = BufReader::new(answer.into_reader().take(LONGEST));
        let info: Option<Info> = serde_json::from_reader(answer).ok();
        let info = info.filter(|info| info.sha.chars().all(|c| c.is_ascii_alphanumeric()));
        let info = info.filter(|info| !info.sha.is_empty()).ok_or_else(|| {
            let what = format!("{} does not answer as a hub does", settings.endpoint);
            Refused::last(what)
                .help("a proxy that wants a login may have answered; HF_ENDPOINT names the hub")
        })?;
        let known = info.siblings.into_iter();
        let known: Vec<Sibling> = known.filter(|s| cache::is_inside(&s.rfilename)).collect();
        let repo = CachedRepo::new(cache, name);
        Ok(Remote {
            web,
            snapshot: repo.at(&info.sha),
            repo,
            commit: info.sha,
            _requests: requests,
            sizes: known
                .iter()
                .filter_map(|s| Some((s.rfilename.clone(), s.size?)))
                .collect(),
            files: known.into_iter().map(|s| s.rfilename).collect(),
        })
    }

    /// The name on the hub.
    pub fn id(&self) -> &str {
        &self.web.name.id
    }

    /// The folder of its files in the cache.
    pub fn folder(&self) -> &Path {
        &self.snapshot.folder
    }

    /// A short file, which is then in the cache.
    pub fn text(&self, file: &str) -> Result<String, Refused> {
        self.bring(file, &())?;
        let path = self.snapshot.folder.join(file);
        std::fs::read_to_string(&path).map_err(|e| Refused::disk(&path, &e))
    }

    /// Downloads the files that are not in the cache yet.
    pub fn download(&self, files: &[&str]) -> Result<(), Refused> {
        let absent = files.iter().filter(|file| !self.snapshot.has(file));
        let absent: Vec<&str> = absent.copied().collect();
        if absent.is_empty() {
            return Ok(());
        }
        let (id, endpoint) = (&self.web.name.id, &self.web.settings.endpoint);
        let total: Option<u64> = absent.iter().map(|f| self.sizes.get(*f).copied()).sum();
        let size = total.map(|total| format!(", {}", number::bytes(total)));
        let size = size.unwrap_or_default();
        let count = number::count(absent.len(), "file");
        let observer = self.web.observer;
        observer.message(&format!("downloading {id} ({count}{size}) from {endpoint}"));
        let cache = self.web.settings.cache.as_deref();
        if let (Some(free), Some(total)) = (cache.and_then(blob::free), total)
            && free < total
        {
            let free = number::bytes(free);
            observer.message(&format!(
                "there is room for {free}; HF_HOME names another place for the cache"
            ));
        }
        let bar = observer.begin(Task::Download { total });
        for file in absent {
            bar.label(file);
            self.bring(file, &*bar)?;
        }
        Ok(())
    }

    /// Makes what was downloaded the revision's snapshot, and gives its folder.
    pub fn keep(self) -> Result<PathBuf, Refused> {
        let folder = self.snapshot.folder;
        let kept = self.repo.keep(&self.commit, &self.files);
        match kept {
            Err(e) if !folder.is_dir() => Err(Refused::disk(&folder, &e)),
            // A cache that is only read is asked about again.
            _ => Ok(folder),
        }
    }

    fn bring(&self, file: &str, bar: &dyn Progress) -> Result<(), Refused> {
        if self.snapshot.has(file) {
            return Ok(());
        }
        let page = self.web.name.page();
        let parts = page.split('/').chain(["resolve", &self.commit]);
        let parts: Vec<&str> = parts.chain(file.split('/')).collect();
        let url = self.web.address(&parts)?;
        let answer = self.web.ask(Ask::About, &url)?;
        let facts = FileMetadata::of(&answer).ok_or_else(|| {
            let what = format!(
                "{} gives no ETag, as a hub does",
                self.web.settings.endpoint
            );
            Refused::last(what).help("HF_ENDPOINT names the hub or a mirror of it")
        })?;
        let (name, size) = (&self.web.name.id, facts.size);
        if let (false, Some(size)) = (self.sizes.contains_key(file), size) {
            bar.extend(size);
        }
        let waiting = || {
            let line = format!("waiting for another download of {name}'s {file}");
            self.web.observer.message(&line);
        };
        let disk = |e| Refused::disk(&self.snapshot.folder, &e);
        let _lock = self.repo.lock(&facts.etag, &waiting).map_err(disk)?;
        let blob = self.repo.blob(&facts.etag);
        if blob.exists() {
            bar.skip(size.unwrap_or_default())
        } else {
            blob::download(&self.web, &url, &facts, &blob, bar)?
        }
        let linked = self.repo.link(&facts.etag, &self.snapshot, file);
        linked.map_err(disk)
    }
}

/// The folder of what the cache has, where the hub did not say what else there is.
pub fn instead(
    there: Snapshot,
    refused: &Refused,
    settings: &Settings,
    name: &Name,
    observer: &dyn Observer,
) -> PathBuf {
    // Who forbids asking knows it.
    if settings.offline.is_none() {
        let (what, id) = (&refused.what, &name.id);
        observer.message(&format!("{what}: {id} is used as it is in the cache"));
    }
    there.folder
}
