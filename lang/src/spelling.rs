//! Spelling suggestions for keywords and names.

/// The nearest of `names` to `name`, if it is close enough to be a typo.
pub(crate) fn nearest<'n>(name: &str, names: impl Iterator<Item = &'n str>) -> Option<&'n str> {
    // The allowed edit distance grows with the length. It is 0 for very short names, which all resemble each other.
    let limit = match name.chars().count() {
        0..=2 => 0,
        length => (length / 3).max(1),
    };

    let differs_only_in_case = |candidate: &&str| candidate.eq_ignore_ascii_case(name);
    let names: Vec<&str> = names.filter(|candidate| *candidate != name).collect();
    if let Some(same) = names.iter().copied().find(differs_only_in_case) {
        return Some(same);
    }

    names
        .into_iter()
        .map(|candidate| (strsim::osa_distance(name, candidate), candidate))
        .filter(|(distance, candidate)| *distance <= limit && *distance < candidate.chars().count())
        .min()
        .map(|(_, candidate)| candidate)
}
