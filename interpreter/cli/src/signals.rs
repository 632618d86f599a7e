//! Signal handling: Ctrl-C and SIGTERM become interrupts, and Ctrl-Z suspends the ranks with this process.

use rlhf_driver::{Error, Result, launch};
use signal_hook::consts::{SIGINT, SIGTERM, SIGTSTP};
use signal_hook::iterator::Signals;
use signal_hook::low_level::emulate_default_handler;

/// Exit code of an interrupted command, as in shells.
pub const INTERRUPTED: u8 = 130;

/// Calls `interrupt` on another thread for every interrupt from now on.
pub fn on_interrupt(interrupt: impl Fn() + Send + 'static) -> Result<()> {
    let mut signals = Signals::new([SIGINT, SIGTERM, SIGTSTP])
        .map_err(|e| Error::failed(format!("signal handlers cannot be installed: {e}"), "start again"))?;
    std::thread::spawn(move || {
        let mut is_first = true;
        for signal in signals.forever() {
            if signal == SIGTSTP {
                launch::while_ranks_are_suspended(|| drop(emulate_default_handler(SIGTSTP)));
                continue;
            }

            // A second interrupt skips the save. A scheduler and its launcher may both send SIGTERM for one stop,
            // so only SIGINT counts after the first signal.
            if is_first || signal == SIGINT {
                interrupt();
            }
            is_first = false;
        }
    });
    Ok(())
}
