//! The assignment of responses to servers. A group stays on one server, whose prefix cache then has its prompt and its earlier turns.

use std::ops::Range;

/// The admission of a call's responses.
pub struct Router {
    /// The groups that have no server yet.
    groups: Range<usize>,
    group_size: usize,
    servers: Vec<ServerLoad>,
    /// Limits on the open responses of a server, and of all.
    per_server: usize,
    total: usize,
}

#[derive(Clone, Default)]
struct ServerLoad {
    open: usize,
    /// The responses of its latest group that have not begun.
    waiting: Range<usize>,
}

impl Router {
    pub fn new(groups: usize, group_size: usize, servers: usize, per_server: usize, total: Option<usize>) -> Router {
        Router {
            groups: 0..groups,
            group_size,
            servers: vec![ServerLoad::default(); servers],
            per_server,
            total: total.unwrap_or(usize::MAX),
        }
    }

    /// The next response that may begin, with its server. Groups that have begun come first; a new one goes to the least busy server.
    pub fn admit(&mut self) -> Option<(usize, usize)> {
        if self.servers.iter().map(|load| load.open).sum::<usize>() >= self.total {
            return None;
        }

        let free = self.servers.iter_mut().enumerate().filter(|(_, load)| load.open < self.per_server);
        let (server, load) = free.min_by_key(|(_, load)| (load.waiting.is_empty(), load.open))?;
        if load.waiting.is_empty() {
            let first = self.groups.next()? * self.group_size;
            load.waiting = first..first + self.group_size;
        }
        load.open += 1;
        Some((load.waiting.next()?, server))
    }

    /// Notes the end of a response on a server.
    pub fn release(&mut self, server: usize) {
        self.servers[server].open -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn admitted(router: &mut Router) -> Vec<(usize, usize)> {
        std::iter::from_fn(|| router.admit()).collect()
    }

    #[test]
    fn router_keeps_a_group_on_one_server() {
        let mut router = Router::new(3, 3, 2, 2, None);
        assert_eq!(admitted(&mut router), [(0, 0), (1, 0), (3, 1), (4, 1)]);
        router.release(1);
        router.release(1);
        assert_eq!(admitted(&mut router), [(5, 1), (6, 1)]);
        router.release(0);
        router.release(0);
        assert_eq!(admitted(&mut router), [(2, 0)]);
    }

    #[test]
    fn router_limits_episodes_across_servers() {
        let mut router = Router::new(4, 2, 2, 256, Some(3));
        assert_eq!(admitted(&mut router), [(0, 0), (1, 0), (2, 1)]);
    }
}
