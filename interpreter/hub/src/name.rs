//! What a data set or a checkpoint is called on the hub.

/// What a name stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepoKind {
    /// A checkpoint.
    Model,
    /// Rows.
    Dataset,
}

/// `organisation/name`, or one bare word; `@` and a branch, a tag or a commit may follow.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Name {
    /// The part before `@`.
    pub id: String,
    /// What it names.
    pub kind: RepoKind,
    /// The part after `@`, or the main branch.
    pub revision: String,
}

impl Name {
    /// Refuses what no hub id looks like.
    pub fn parse(text: &str, kind: RepoKind) -> Option<Name> {
        let (id, revision) = text.split_once('@').unwrap_or((text, "main"));
        let part = |p: &str| {
            !matches!(p, "" | "." | "..")
                && p.chars()
                    .all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.'))
        };
        let mut parts = id.split('/');
        let is_id = id.matches('/').count() < 2 && parts.all(part);
        (is_id && revision.split('/').all(part)).then(|| Name {
            id: id.into(),
            kind,
            revision: revision.into(),
        })
    }

    /// The folder in the cache.
    pub fn folder(&self) -> String {
        let kind = match self.kind {
            RepoKind::Model => "models",
            RepoKind::Dataset => "datasets",
        };
        format!("{kind}--{}", self.id.replace('/', "--"))
    }

    /// Where its page is, below the hub's address.
    pub fn page(&self) -> String {
        match self.kind {
            RepoKind::Model => self.id.clone(),
            RepoKind::Dataset => format!("datasets/{}", self.id),
        }
    }

    /// What people call such a thing.
    pub fn noun(&self) -> &'static str {
        match self.kind {
            RepoKind::Model => "model",
            RepoKind::Dataset => "data set",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_that_leaves_the_cache_is_a_name() {
        for text in ["../x", "a/b/c", "a b", "", "a/", "a@", "a/b@../c", "a@b@c"] {
            assert_eq!(Name::parse(text, RepoKind::Model), None, "{text}");
        }
    }

    #[test]
    fn a_revision_follows_the_name() {
        let name = |text| Name::parse(text, RepoKind::Dataset).expect("a hub id");
        assert_eq!(name("org/set").revision, "main");
        let converted = name("org/set@refs/convert/parquet");
        assert_eq!(converted.revision, "refs/convert/parquet");
        assert_eq!(converted.folder(), "datasets--org--set");
    }
}
