//! The open documents and their cached compilations.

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

    fn stale(&mut self) {
        self.document = None;
        self.unsent = true;
    }

    fn imports(&self, file: &Path) -> bool {
        let folder = self.folder();
        let imports = self.document.iter().flat_map(|d| &d.compiled().imports);
        imports.map(|i| paths::normalize(&folder.join(i))).any(|i| i == file)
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
        self.changed(path.as_deref());
    }

    pub fn close(&mut self, uri: &Uri) {
        let closed = self.open.remove(uri.as_str());
        // Importers read the file on disk from now on.
        self.changed(closed.and_then(|t| t.path).as_deref());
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
        text.stale();
        let path = text.path.clone();
        self.changed(path.as_deref());
    }

    /// Invalidates the documents that import a changed file.
    pub fn changed(&mut self, file: Option<&Path>) {
        for text in self.open.values_mut() {
            if file.is_some_and(|file| text.imports(file)) {
                text.stale();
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
        let open = self.open.values();
        let mut open = open.filter(|t| t.path.as_deref() == Some(path));
        match open.next() {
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
        let found = graph.map(|graph| checker.check_files(graph, &text.folder(), &mut sources));
        if let Some(text) = self.open.get_mut(uri.as_str()) {
            text.file_diagnostics = found.map(|found| (sources, found));
            text.unsent = true;
        }
    }

    /// Returns the URIs whose diagnostics need publishing, and marks them as published.
    pub fn unsent(&mut self) -> Vec<Uri> {
        let texts = self.open.values_mut().filter(|t| t.unsent);
        texts
            .map(|t| {
                t.unsent = false;
                t.uri.clone()
            })
            .collect()
    }
}

/// Returns a file's name for diagnostics.
fn name(path: Option<&Path>) -> String {
    let name = path.and_then(Path::file_name);
    name.map_or("untitled.rlhf".into(), |n| n.to_string_lossy().into_owned())
}
