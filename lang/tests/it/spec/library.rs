//! Every function of the standard library has an example. `tests/tests/it/function_examples.rs` evaluates them.

use rlhf_lang::expression::example::examples;
use rlhf_lang::source::{FileId, Source};

#[test]
fn stdlib_functions_each_have_an_example_that_compiles() {
    for module in rlhf_stdlib::modules().iter().copied().chain(["std.prelude"]) {
        let source = Source::new(module, rlhf_stdlib::module(module).unwrap());
        let mut with_example = vec![];
        for example in examples(FileId(0), &source) {
            let example = example.unwrap();
            example.compile(&source, &|_| None).unwrap();
            assert!(example.expression.contains(&format!("{}(", example.function)), "{example:?}");
            with_example.push(example.function);
        }

        with_example.dedup();
        let functions = source.text.lines().filter_map(|line| line.strip_prefix("fn ")?.split('(').next());
        assert_eq!(with_example, Vec::from_iter(functions), "{module}");
    }
}
