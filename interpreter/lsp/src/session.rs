//! Session state: the open documents and the position encoding.

use std::path::Path;

use lsp_types::{InitializeParams, PositionEncodingKind, Uri};
use rlhf_driver::{CheckOptions, Checker};
use rlhf_lang::ide::Document;
use rlhf_lang::source::{Encoding, Source};

use crate::convert::Positions;
use crate::texts::{Text, Texts};
use crate::{Options, library, paths};

/// The state of a session.
pub struct Session<'a> {
    pub options: &'a Options,
    pub encoding: Encoding,
    pub texts: Texts,
    /// Checker of the files that programs name, if [`Options::checks_files`].
    pub checker: Option<Checker>,
}

impl<'a> Session<'a> {
    pub fn new(options: &'a Options, encoding: Encoding) -> Self {
        let check = CheckOptions {
            no_scripts: true,
            ..CheckOptions::default()
        };
        Session {
            checker: Checker::new(&check).ok().filter(|_| options.checks_files),
            options,
            encoding,
            texts: Texts::default(),
        }
    }

    pub fn positions<'d>(&self, document: &'d Document) -> Positions<'d> {
        Positions {
            source: document.source(),
            encoding: self.encoding,
        }
    }

    /// Returns the URI of a compilation's source: a file beside the program, or a standard library module, which is written to a
    /// file first.
    pub fn uri_of_source(&self, text: &Text, source: &Source) -> Option<Uri> {
        let standard = source.name.starts_with("std.") && !source.name.ends_with(".rlhf");
        if standard {
            let path = library::write(&self.options.library, &source.name, &source.text);
            return paths::uri_of(&path.ok()?);
        }
        let path = paths::normalize(&text.folder().join(Path::new(&source.name)));
        paths::uri_of(&path)
    }
}

/// Chooses UTF-8 if the editor offers it, else UTF-16, which every editor supports.
pub fn encoding(params: &InitializeParams) -> Encoding {
    let general = params.capabilities.general.as_ref();
    let offered = general.and_then(|g| g.position_encodings.as_deref());
    if offered
        .unwrap_or_default()
        .contains(&PositionEncodingKind::UTF8)
    {
        Encoding::Utf8
    } else {
        Encoding::Utf16
    }
}
