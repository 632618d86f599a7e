//! Repository ids on the hub, with their revisions.

/// Type of a repository.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepoKind {
    /// A checkpoint.
    Model,
    /// A dataset.
    Dataset,
}

/// A repository id, `organisation/name` or one bare word, optionally followed by `@` and a branch, tag or commit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RepoId {
    /// The part before `@`.
    pub id: String,
    /// Repository type.
    pub kind: RepoKind,
    /// The part after `@`, or the main branch.
    pub revision: String,
}

impl RepoId {
    /// Parses an id; `None` if it is malformed.
    pub fn parse(text: &str, kind: RepoKind) -> Option<RepoId> {
        let (id, revision) = text.split_once('@').unwrap_or((text, "main"));
        let is_valid_part = |part: &str| {
            !matches!(part, "" | "." | "..")
                && part.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.'))
        };

        let mut parts = id.split('/');
        let is_id = id.matches('/').count() < 2 && parts.all(is_valid_part);
        (is_id && revision.split('/').all(is_valid_part)).then(|| RepoId {
            id: id.into(),
            kind,
            revision: revision.into(),
        })
    }

    /// Returns the name of the repository's folder in the cache.
    pub fn folder(&self) -> String {
        let kind = match self.kind {
            RepoKind::Model => "models",
            RepoKind::Dataset => "datasets",
        };
        format!("{kind}--{}", self.id.replace('/', "--"))
    }

    /// Returns the URL path of the repository's page.
    pub fn page(&self) -> String {
        match self.kind {
            RepoKind::Model => self.id.clone(),
            RepoKind::Dataset => format!("datasets/{}", self.id),
        }
    }

    /// Returns the repository type's name for messages.
    pub fn noun(&self) -> &'static str {
        match self.kind {
            RepoKind::Model => "model",
            RepoKind::Dataset => "dataset",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_refuses_malformed_ids_and_path_traversal() {
        for text in ["../x", "a/b/c", "a b", "", "a/", "a@", "a/b@../c", "a@b@c"] {
            assert_eq!(RepoId::parse(text, RepoKind::Model), None, "{text}");
        }
    }

    #[test]
    fn parse_splits_off_the_revision() {
        let name = |text| RepoId::parse(text, RepoKind::Dataset).expect("a hub id");
        assert_eq!(name("org/set").revision, "main");
        let converted = name("org/set@refs/convert/parquet");
        assert_eq!(converted.revision, "refs/convert/parquet");
        assert_eq!(converted.folder(), "datasets--org--set");
    }
}
