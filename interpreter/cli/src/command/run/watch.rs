//! `rlhf run --watch`: a short run that restarts whenever its program changes.

use rlhf_driver::run::PendingRun;
use rlhf_driver::{ErrorKind, Event, Result, RunOptions};
use rlhf_lang::display::number;

use super::show;
use crate::args::Run;
use crate::terminal::{Mode, Terminal};
use crate::watch::{Wake, Watch};
use crate::{output, words};

/// Runs until interrupted. If the changed program passes its checks, the current run saves and stops, and the next one gets a
/// new directory. Otherwise the current run continues.
pub fn run(args: &Run, options: &RunOptions, mode: Mode) -> Result<u8> {
    words::file(&words::program(&args.words, &args.params)?, "watch")?;
    let mut watch = Watch::new()?;
    let mut next_run = validate(args, options, &mut watch)?;

    loop {
        let Some(pending) = next_run.take() else {
            let files = number::count(watch.count(), "file");
            output::err(&format!("watching {files}; Ctrl-C quits\n"));
            match watch.wait()? {
                Wake::Changed => next_run = validate(args, options, &mut watch)?,
                _ => return Ok(0),
            }
            continue;
        };

        let mut run = pending.start()?;
        // The run's events join the watcher's queue, so that one loop waits for events, edits and Ctrl-C.
        let handle = run.stop_handle();
        let forward = watch.event_sink();
        let forwarder = std::thread::spawn(move || {
            run.by_ref().for_each(|event| forward(Some(event)));
            forward(None);
            run
        });

        let mut terminal = Terminal::new(mode);
        let mut is_interrupted = false;
        let mut is_stopping = false;
        loop {
            match watch.wait()? {
                Wake::Run(Some(event)) => terminal.show(*event),
                Wake::Run(None) => break,
                Wake::Interrupted => {
                    is_interrupted = true;
                    handle.interrupt();
                }
                Wake::Changed => {
                    next_run = validate(args, options, &mut watch)?;
                    if next_run.is_some() && !is_stopping {
                        is_stopping = true;
                        handle.stop();
                        terminal.show(Event::Notice("the program has changed: saving and stopping".into()));
                    }
                }
            }
        }

        match forwarder.join().expect("forwarding does not panic").wait() {
            Err(error) if error.kind == ErrorKind::Usage => return Err(error),
            Err(error) => show(&error, args, None),
            Ok(_) => {}
        }
        if is_interrupted {
            return Ok(0);
        }
    }
}

/// Checks the program as it is now, and watches its files. Prints the errors if it cannot run.
fn validate(args: &Run, options: &RunOptions, watch: &mut Watch) -> Result<Option<PendingRun>> {
    let (name, params) = words::program_name(&args.words)?;
    let program = watch.open(&[name], &params, &args.params, options.placement.file())?.remove(0);
    let pending = program.and_then(|program| PendingRun::new(&program, options));
    Ok(pending.inspect_err(|error| show(error, args, None)).ok())
}
