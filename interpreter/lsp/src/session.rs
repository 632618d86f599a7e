//! Session state: the open documents and the position encoding.

use lsp_types::{InitializeParams, PositionEncodingKind, Uri};
use rlhf_driver::{CheckOptions, Checker, Trust};
use rlhf_lang::ide::Document;
use rlhf_lang::source::Encoding;

use crate::Options;
use crate::convert::Positions;
use crate::texts::{Text, Texts};

/// The state of a session.
pub struct Session<'a> {
    pub options: &'a Options,
    pub encoding: Encoding,
    pub texts: Texts,
    /// Checker of the files that programs name, if [`Options::checks_files`].
    pub checker: Option<Checker>,
}

/// An open document with its compilation.
pub struct View<'s> {
    pub options: &'s Options,
    pub text: &'s Text,
    pub document: &'s Document,
    pub positions: Positions<'s>,
}

impl<'a> Session<'a> {
    pub fn new(options: &'a Options, encoding: Encoding) -> Self {
        let check = CheckOptions { trust: Trust::Nothing, ..CheckOptions::default() };
        Session {
            checker: Checker::new(&check).ok().filter(|_| options.checks_files),
            options,
            encoding,
            texts: Texts::default(),
        }
    }

    /// Returns an open document, compiling it if necessary.
    pub fn view(&mut self, uri: &Uri) -> Option<View<'_>> {
        let text = self.texts.compiled(uri)?;
        let document = text.document.as_ref()?;
        let source = document.source();
        let encoding = self.encoding;
        Some(View { options: self.options, text, document, positions: Positions { source, encoding } })
    }
}

/// Chooses UTF-8 if the editor offers it, else UTF-16, which every editor supports.
pub fn encoding(params: &InitializeParams) -> Encoding {
    let general = params.capabilities.general.as_ref();
    let offered = general.and_then(|general| general.position_encodings.as_deref());
    match offered {
        Some(offered) if offered.contains(&PositionEncodingKind::UTF8) => Encoding::Utf8,
        _ => Encoding::Utf16,
    }
}
