//! Panic handler: reports an internal error with the details that a bug report needs.

use std::panic::{AssertUnwindSafe, PanicHookInfo, catch_unwind};

use rlhf_lang::diag::{Diagnostic, NO_CODE};

use crate::{output, report};

/// Exit code after a panic.
const BUG: u8 = 3;

/// Runs a command. A panic is reported as a bug in rlhf, with exit code [`BUG`].
pub fn guard(command: impl FnOnce() -> u8) -> u8 {
    std::panic::set_hook(Box::new(|info| {
        // A decoder's panic on a corrupt file is reported as a data error instead.
        if std::thread::current().name() == Some(rlhf_data::DECODER) {
            return;
        }
        report::bare(describe(info));
        if std::env::var_os("RUST_BACKTRACE").is_some_and(|v| v != "0") {
            output::err(&format!("{}\n", std::backtrace::Backtrace::force_capture()));
        }
    }));
    // No state of the command is used after a panic.
    catch_unwind(AssertUnwindSafe(command)).unwrap_or(BUG)
}

/// The URL for bug reports, if the manifest names the repository.
pub fn tracker() -> Option<String> {
    let repository = env!("CARGO_PKG_REPOSITORY");
    (!repository.is_empty()).then(|| format!("{repository}/issues"))
}

fn describe(info: &PanicHookInfo) -> Diagnostic {
    let location = info.location().map_or(String::new(), |l| format!(" ({l})"));
    let owned = info.payload().downcast_ref::<String>().map(String::as_str);
    let message = owned.or(info.payload().downcast_ref::<&str>().copied());
    let first_line = message.unwrap_or("no message").lines().next().unwrap_or_default();

    let tracker = tracker().map_or(String::new(), |url| format!(" at {url}"));
    Diagnostic::bare(NO_CODE, format!("bug in rlhf: {first_line}{location}")).help(format!(
        "a report{tracker} needs three things: the version (rlhf {}), the command line (`{}`), and the program file with the \
         libraries it imports; RUST_BACKTRACE=1 adds a backtrace",
        crate::args::version(),
        Vec::from_iter(std::env::args()).join(" "),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guard_turns_a_panic_into_exit_code_3() {
        assert_eq!(guard(|| 1), 1);
        assert_eq!(guard(|| panic!("one\ntwo")), BUG);
        let _ = std::panic::take_hook();
    }
}
