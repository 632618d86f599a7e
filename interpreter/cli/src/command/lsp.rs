//! `rlhf lsp`

use std::cell::RefCell;
use std::path::Path;

use rlhf_lang::compile::Compiled;
use rlhf_lsp::Options;

use crate::outcome::{Outcome, Stop};
use crate::placement;
use rlhf_base::disk;
use rlhf_check::{Extent, Scripts, Session};

/// Serves an editor until it says goodbye.
pub fn lsp() -> Outcome<u8> {
    let session = RefCell::new(Session::new(Scripts::LeaveOut));
    let data = |folder: &Path, compiled: &Compiled| {
        let mut sources = compiled.sources.clone();
        let found = compiled.graph.as_ref().map_or(vec![], |graph| {
            let mut session = session.borrow_mut();
            let mut found = session.check(graph, folder, Extent::Head, &mut sources, &());
            found.extend(placement::check(
                graph,
                folder,
                &sources,
                (None, Scripts::LeaveOut),
            ));
            found
        });
        (sources, found)
    };
    // Without a home: a folder of this process alone, since others could prepare a fixed one.
    let temporary = disk::cache("std")
        .is_none()
        .then(tempfile::tempdir)
        .transpose();
    let temporary = temporary.map_err(|e| {
        Stop::failed(
            format!("no temporary folder: {e}"),
            "set TMPDIR or RLHF_CACHE",
        )
    })?;
    let options = Options {
        library: disk::cache("std")
            .or_else(|| Some(temporary.as_ref()?.path().into()))
            .unwrap_or_default(),
        extra: Some(&data),
    };
    match rlhf_lsp::serve(&options) {
        Ok(()) => Ok(0),
        Err(failure) => Err(Stop::failed(
            failure.to_string(),
            "`rlhf lsp` is started by an editor; `rlhf check FILE` prints the same problems",
        )),
    }
}
