//! Shell quoting.

/// Quotes a word for a POSIX shell, if it needs that.
pub fn quoted(word: &str) -> String {
    let plain = |c: char| c.is_alphanumeric() || "_-./:@%+=,".contains(c);
    if !word.is_empty() && word.chars().all(plain) { word.into() } else { format!("'{}'", word.replace('\'', r"'\''")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoted_adds_quotes_only_where_needed() {
        assert_eq!(quoted("token"), "token");
        assert_eq!(quoted("per token"), "'per token'");
        assert_eq!(quoted("it's"), r"'it'\''s'");
        assert_eq!(quoted(""), "''");
    }
}
