//! The open documents and their cached compilations.
//!
//! A [`Text`] is the editor's buffer, and its [`Document`] is the result of compiling it. An edit drops that result,
//! and the results of the open texts that import the edited one. They are compiled again when they are next needed.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use lsp_types::{TextDocumentContentChangeEvent, Uri};
use rlhf_driver::Checker;
use rlhf_lang::compile::{Request, compile};
use rlhf_lang::diag::Diagnostic;
use rlhf_lang::ide::Document;
use rlhf_lang::source::{Encoding, Source, Sources};

use crate::convert::Positions;
use crate::paths;

/// One open document.
pub struct Text {
    pub uri: Uri,
    /// Path of its file, if it has one.
    pub path: Option<PathBuf>,
    pub version: i32,
    pub source: Source,
    /// Cached compilation; `None` after an edit of the text or of an import.
    pub document: Option<Document>,
    /// Diagnostics of the file check at the last open or save; cleared by an edit.
    pub file_diagnostics: Option<(Sources, Vec<Diagnostic>)>,
    /// Whether its diagnostics need publishing.
    pub unsent: bool,
}

impl Text {
    /// Returns the folder that paths in the program are relative to.
    pub fn folder(&self) -> PathBuf {
        let parent = self.path.as_deref().and_then(Path::parent);
        parent.map_or(PathBuf::new(), Path::to_path_buf)
    }

    fn invalidate(&mut self) {
        self.document = None;
        self.unsent = true;
    }

    fn imports(&self, file: &Path) -> bool {
        let folder = self.folder();
        let imports = self.document.iter().flat_map(|document| &document.compiled().imports);
        imports.map(|import| paths::normalize(&folder.join(import))).any(|import| import == file)
    }
}

/// All open documents, by URI.
#[derive(Default)]
pub struct Texts {
    open: BTreeMap<String, Text>,
}

impl Texts {
    pub fn open(&mut self, uri: Uri, version: i32, text: String) {
        let path = paths::path_of(&uri);
        let source = Source::new(name(path.as_deref()), text);
        let text = Text {
            path: path.clone(),
            version,
            source,
            document: None,
            file_diagnostics: None,
            unsent: true,
            uri: uri.clone(),
        };
        self.open.insert(uri.as_str().to_string(), text);
        self.invalidate_importers(path.as_deref());
    }

    pub fn close(&mut self, uri: &Uri) {
        let closed = self.open.remove(uri.as_str());
        // Importers read the file on disk from now on.
        self.invalidate_importers(closed.and_then(|text| text.path).as_deref());
    }

    /// Applies an editor's changes in order.
    pub fn change(
        &mut self,
        uri: &Uri,
        version: i32,
        changes: Vec<TextDocumentContentChangeEvent>,
        encoding: Encoding,
    ) {
        let Some(text) = self.open.get_mut(uri.as_str()) else {
            return;
        };

        for change in changes {
            let new = match change.range {
                None => change.text,
                Some(range) => {
                    let source = &text.source;
                    let span = Positions { source, encoding }.span(range);
                    let mut new = source.text.clone();
                    new.replace_range(span.range(), &change.text);
                    new
                }
            };
            text.source = Source::new(text.source.name.clone(), new);
        }

        text.version = version;
        text.file_diagnostics = None;
        text.invalidate();
        let path = text.path.clone();
        self.invalidate_importers(path.as_deref());
    }

    /// Invalidates the documents that import a changed file.
    pub fn invalidate_importers(&mut self, file: Option<&Path>) {
        for text in self.open.values_mut() {
            if file.is_some_and(|file| text.imports(file)) {
                text.invalidate();
            }
        }
    }

    pub fn get(&self, uri: &Uri) -> Option<&Text> {
        self.open.get(uri.as_str())
    }

    /// Returns a document, compiling it if necessary.
    pub fn compiled(&mut self, uri: &Uri) -> Option<&Text> {
        let text = self.open.get(uri.as_str())?;
        if text.document.is_none() {
            self.open.get_mut(uri.as_str())?.document = Some(self.compile(text));
        }
        self.open.get(uri.as_str())
    }

    fn compile(&self, text: &Text) -> Document {
        let folder = text.folder();
        Document::new(compile(&Request {
            name: &text.source.name,
            text: &text.source.text,
            overrides: &[],
            load: &|path| self.load(&paths::normalize(&folder.join(path))),
        }))
    }

    /// Reads a file from its open document, else from disk.
    fn load(&self, path: &Path) -> Option<String> {
        match self.open.values().find(|text| text.path.as_deref() == Some(path)) {
            Some(text) => Some(text.source.text.clone()),
            None => std::fs::read_to_string(path).ok(),
        }
    }

    /// Checks the files that a just opened or saved document names.
    pub fn check_files(&mut self, uri: &Uri, checker: &mut Checker) {
        let Some(text) = self.compiled(uri) else {
            return;
        };
        let (Some(document), Some(_)) = (&text.document, &text.path) else {
            return;
        };

        let mut sources = document.compiled().sources.clone();
        let graph = document.compiled().graph.as_ref();
        let diagnostics = graph.map(|graph| checker.check_files(graph, &text.folder(), &mut sources));
        if let Some(text) = self.open.get_mut(uri.as_str()) {
            text.file_diagnostics = diagnostics.map(|diagnostics| (sources, diagnostics));
            text.unsent = true;
        }
    }

    /// Returns the URIs whose diagnostics need publishing, and marks them as published.
    pub fn take_unsent(&mut self) -> Vec<Uri> {
        let mut uris = vec![];
        for text in self.open.values_mut().filter(|text| text.unsent) {
            text.unsent = false;
            uris.push(text.uri.clone());
        }
        uris
    }
}

/// Returns a file's name for diagnostics.
fn name(path: Option<&Path>) -> String {
    let name = path.and_then(Path::file_name);
    name.map_or("untitled.rlhf".into(), |n| n.to_string_lossy().into_owned())
}
