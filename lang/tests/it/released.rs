//! The programs of release `54dc2ac`, which stored runs hold and compile again when they resume.

use crate::tasks::graph;

#[test]
fn released_programs_still_compile() {
    let folder = rlhf_test_support::root().join("tests/stored/programs");
    let files = Vec::from_iter(std::fs::read_dir(folder).expect("the folder exists").flatten());
    assert_eq!(files.len(), 42);
    for file in files {
        graph(&std::fs::read_to_string(file.path()).expect("it is text"), &[]);
    }
}
