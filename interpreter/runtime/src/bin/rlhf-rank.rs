//! The executable of a rank. With its feature `rank` the package `rlhf` builds this file too, for installers that take
//! one package.

fn main() -> std::process::ExitCode {
    rlhf_runtime::executable::main()
}
