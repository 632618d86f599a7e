//! A world's cache of process groups, so that asking again does not connect again.

use std::sync::{Arc, Mutex};

use crate::{Group, Result, lock};

/// A cached process group.
pub(crate) type SharedGroup = Arc<dyn Group + Send + Sync>;

/// Groups by their members.
#[derive(Debug, Default)]
pub(crate) struct GroupCache(Mutex<Vec<SharedGroup>>);

impl GroupCache {
    /// The group of these members, made by `connect` at the first call.
    pub(crate) fn get_or_connect(
        &self,
        members: &[usize],
        connect: impl FnOnce() -> Result<SharedGroup>,
    ) -> Result<Arc<dyn Group>> {
        let mut groups = lock(&self.0);
        if let Some(group) = groups.iter().find(|group| group.members() == members) {
            return Ok(group.clone());
        }
        let group = connect()?;
        groups.push(group.clone());
        Ok(group)
    }
}
