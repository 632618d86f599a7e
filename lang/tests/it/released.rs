//! The programs of release `54dc2ac`, which stored runs hold and compile again when they resume.

use crate::tasks::graph;

/// The released text of a shipped program, with its task written out.
pub fn program(name: &str) -> Option<String> {
    std::fs::read_to_string(format!("{}/../tests/stored/programs/{name}.rlhf", env!("CARGO_MANIFEST_DIR"))).ok()
}

pub fn programs() -> Vec<(&'static str, String)> {
    let released =
        Vec::from_iter(rlhf_shipped::algorithms().iter().filter_map(|(name, _)| Some((*name, program(name)?))));
    assert_eq!(released.len(), 42);
    released
}

#[test]
fn released_programs_still_compile() {
    let folder = rlhf_test_support::root().join("tests/stored/programs");
    let files = Vec::from_iter(std::fs::read_dir(folder).expect("the folder exists").flatten());
    assert_eq!(files.len(), 42);
    for file in files {
        graph(&std::fs::read_to_string(file.path()).expect("it is text"), &[]);
    }
}
