//! `rlhf setup`: fills the caches for machines that cannot download.

use rlhf_driver::hardware::gpus;
use rlhf_driver::launch::{self, Libtorch, Target};
use rlhf_driver::{Result, run};

use crate::args::Setup;
use crate::{output, progress, words};

/// Downloads the program's inputs, if there is a program, and a libtorch for the stated GPUs or else for this machine.
pub fn setup(args: &Setup) -> Result<u8> {
    let releases = launch::supported_releases();
    let build = match &args.cuda {
        Some(cuda) => Target::Gpus(vec![gpus::described(cuda, &args.capability)?]).best_build(&releases)?,
        None if gpus::all().is_empty() => {
            output::err(&format!("{}; `--cuda VERSION` prepares for the GPUs of other machines\n", gpus::why_none()));
            Target::Cpu.best_build(&releases)?
        }
        None => Target::Gpus(gpus::all()).best_build(&releases)?,
    };

    if !args.words.is_empty() || !args.params.files.is_empty() {
        let program = words::program(&args.words, &args.params)?;
        run::download_inputs(&program, &progress::verbose())?;
        output::out(&format!("the models and datasets of `{}` are on this machine\n", program.name));
    }

    let torch = Libtorch::download(build)?;
    output::out(&format!("{build} is in {}\n", torch.folder.display()));
    if rlhf_base::disk::path_from_env("LIBTORCH").is_some() {
        output::err("LIBTORCH is set and takes precedence; unset it to use this copy\n");
    }
    Ok(0)
}
