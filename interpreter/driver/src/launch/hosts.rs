//! SLURM's compressed lists: hosts such as `gpu[01-03,7],login`, and task counts such as `2(x3),1`.

/// Returns the first host of a list.
pub fn first(list: &str) -> Option<String> {
    let mut name = String::new();
    let mut rest = list.trim();
    // A name may have several brackets: `rack[1-2]node[1-4]`.
    while let Some(at) = rest.find(['[', ',']) {
        name += &rest[..at];
        if rest[at..].starts_with(',') {
            return Some(name).filter(|n| !n.is_empty());
        }
        let (inside, after) = rest[at + 1..].split_once(']')?;
        name += inside.split(['-', ',']).next()?;
        rest = after;
    }
    name += rest;
    Some(name).filter(|n| !n.is_empty())
}

/// Expands the task counts, one per node.
pub fn counts(list: &str) -> Vec<usize> {
    let mut per_node = vec![];
    for part in list.split(',') {
        let (count, repeats) = match part.trim().strip_suffix(')') {
            Some(part) => part.split_once("(x").unwrap_or((part, "1")),
            None => (part.trim(), "1"),
        };
        let (Ok(count), Ok(repeats)) = (count.parse::<usize>(), repeats.parse::<usize>()) else {
            return vec![];
        };
        per_node.extend(std::iter::repeat_n(count, repeats));
    }
    per_node
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slurm_host_list_yields_its_first_host() {
        for (list, host) in [
            ("node7", "node7"),
            ("node[01-03,7]", "node01"),
            ("node[3,5-7]", "node3"),
            ("login,node[1-2]", "login"),
            ("rack[2-3]node[08-16]", "rack2node08"),
            ("gpu[001-128].cluster.example,other", "gpu001.cluster.example"),
            ("a-b-1,a-b-2", "a-b-1"),
        ] {
            assert_eq!(first(list).as_deref(), Some(host), "{list}");
        }

        for broken in ["", ",a", "node[1-2"] {
            assert_eq!(first(broken), None, "{broken}");
        }
    }

    #[test]
    fn counts_expands_repetitions() {
        assert_eq!(counts("4"), [4]);
        assert_eq!(counts("2(x3),1"), [2, 2, 2, 1]);
        assert!(counts("two").is_empty());
    }
}
