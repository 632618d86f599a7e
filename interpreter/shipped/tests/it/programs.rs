//! The shipped programs: all are listed and short.

use std::path::Path;

/// The name and the number of lines of each program in `algorithms/`.
fn algorithms() -> Vec<(String, usize)> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../algorithms");
    let entries = std::fs::read_dir(folder).expect("the folder of programs");
    let mut programs: Vec<_> = entries
        .map(|entry| entry.expect("an entry").path())
        .filter(|path| path.extension().is_some_and(|e| e == "rlhf"))
        .map(|path| {
            let name = path.file_stem().unwrap_or_default().to_string_lossy();
            let text = std::fs::read_to_string(&path).expect("programs are text");
            (name.into_owned(), text.lines().count())
        })
        .collect();
    programs.sort();
    programs
}

#[test]
fn algorithms_lists_every_program_of_the_folder() {
    let mut shipped: Vec<_> = rlhf_shipped::algorithms().iter().map(|(n, _)| *n).collect();
    shipped.sort_unstable();
    let names: Vec<_> = algorithms().into_iter().map(|(name, _)| name).collect();
    assert_eq!(shipped, names);
}

#[test]
fn shipped_programs_have_fewer_than_100_lines() {
    let long: Vec<_> = algorithms().into_iter().filter(|(_, n)| *n >= 100).collect();
    assert!(long.is_empty(), "{long:?}");
}
