//! The server's message loop: dispatches requests and publishes diagnostics.

use std::panic::{AssertUnwindSafe, catch_unwind};

use lsp_server::{Connection, ErrorCode, Message, Notification, Request, Response};
use lsp_types::notification::Notification as _;
use lsp_types::request::Request as _;
use lsp_types::{
    CodeActionKind, CodeActionOptions, CodeActionProviderCapability, CompletionOptions, DidChangeTextDocumentParams,
    DidChangeWatchedFilesParams, DidChangeWatchedFilesRegistrationOptions, DidCloseTextDocumentParams,
    DidOpenTextDocumentParams, DidSaveTextDocumentParams, FileSystemWatcher, GlobPattern, HoverProviderCapability,
    InitializeParams, InitializeResult, OneOf, PositionEncodingKind, PublishDiagnosticsParams, Registration,
    RegistrationParams, RenameOptions, SaveOptions, ServerCapabilities, ServerInfo, TextDocumentSyncCapability,
    TextDocumentSyncKind, TextDocumentSyncOptions, TextDocumentSyncSaveOptions, Uri, WorkDoneProgressOptions,
    notification, request,
};
use rlhf_lang::source::Encoding;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use crate::answer::Answer;
use crate::session::{Session, encoding};
use crate::{Options, paths};

/// Serves one editor over a connection until it shuts the server down.
pub fn run(connection: &Connection, options: &Options) -> Result<(), String> {
    let violation = |e| format!("the editor violated the protocol: {e}");
    let (id, params) = connection.initialize_start().map_err(violation)?;
    let params: InitializeParams =
        serde_json::from_value(params).map_err(|e| format!("a message from the editor cannot be read: {e}"))?;

    let encoding = encoding(&params);
    let result = InitializeResult {
        capabilities: capabilities(encoding),
        server_info: Some(ServerInfo { name: "rlhf".into(), version: Some(env!("CARGO_PKG_VERSION").into()) }),
    };
    let finished = connection.initialize_finish(id, json!(result));
    finished.map_err(violation)?;
    if can_watch(&params) {
        send(connection, watch_registration());
    }

    let mut session = Session::new(options, encoding);
    loop {
        // Diagnostics wait until the editor pauses.
        if connection.receiver.is_empty() {
            publish(connection, &mut session);
        }
        let Ok(message) = connection.receiver.recv() else {
            // The editor disconnected without a shutdown.
            return Ok(());
        };

        match message {
            Message::Request(request) => {
                if connection.handle_shutdown(&request).map_err(violation)? {
                    return Ok(());
                }
                send(connection, handle_request(request, &mut session));
            }
            Message::Notification(notification) if notification.method == notification::Exit::METHOD => return Ok(()),
            Message::Notification(notification) => {
                handle_notification(connection, notification, &mut session).unwrap_or_default()
            }
            Message::Response(_) => {}
        }
    }
}

/// Sends a message, unless the editor has disconnected.
fn send(connection: &Connection, message: impl Into<Message>) {
    let _ = connection.sender.send(message.into());
}

fn capabilities(encoding: Encoding) -> ServerCapabilities {
    ServerCapabilities {
        position_encoding: Some(match encoding {
            Encoding::Utf8 => PositionEncodingKind::UTF8,
            Encoding::Utf16 => PositionEncodingKind::UTF16,
        }),
        text_document_sync: Some(TextDocumentSyncCapability::Options(TextDocumentSyncOptions {
            open_close: Some(true),
            change: Some(TextDocumentSyncKind::INCREMENTAL),
            save: Some(TextDocumentSyncSaveOptions::SaveOptions(SaveOptions::default())),
            ..TextDocumentSyncOptions::default()
        })),
        hover_provider: Some(HoverProviderCapability::Simple(true)),
        inlay_hint_provider: Some(OneOf::Left(true)),
        completion_provider: Some(CompletionOptions {
            trigger_characters: Some([".", "(", "[", "\""].map(String::from).into()),
            ..CompletionOptions::default()
        }),
        definition_provider: Some(OneOf::Left(true)),
        references_provider: Some(OneOf::Left(true)),
        rename_provider: Some(OneOf::Right(RenameOptions {
            prepare_provider: Some(true),
            work_done_progress_options: WorkDoneProgressOptions::default(),
        })),
        document_formatting_provider: Some(OneOf::Left(true)),
        document_symbol_provider: Some(OneOf::Left(true)),
        code_action_provider: Some(CodeActionProviderCapability::Options(CodeActionOptions {
            code_action_kinds: Some(vec![CodeActionKind::QUICKFIX]),
            ..CodeActionOptions::default()
        })),
        ..ServerCapabilities::default()
    }
}

fn can_watch(params: &InitializeParams) -> bool {
    let workspace = params.capabilities.workspace.as_ref();
    let watched = workspace.and_then(|capability| capability.did_change_watched_files.as_ref());
    watched.and_then(|capability| capability.dynamic_registration) == Some(true)
}

/// Builds the registration for notifications about `.rlhf` files that change on disk.
fn watch_registration() -> Request {
    let options = DidChangeWatchedFilesRegistrationOptions {
        watchers: vec![FileSystemWatcher { glob_pattern: GlobPattern::String("**/*.rlhf".into()), kind: None }],
    };
    let params = RegistrationParams {
        registrations: vec![Registration {
            id: "libraries".into(),
            method: notification::DidChangeWatchedFiles::METHOD.into(),
            register_options: Some(json!(options)),
        }],
    };
    let method = request::RegisterCapability::METHOD.into();
    Request::new("libraries".to_string().into(), method, params)
}

fn publish(connection: &Connection, session: &mut Session) {
    for uri in session.texts.take_unsent() {
        // The first `view` compiles the document, guarded so that a panic loses only this document's diagnostics. The
        // second returns the cached result.
        let has_panicked = catch_unwind(AssertUnwindSafe(|| session.view(&uri).is_some())).is_err();
        if !has_panicked && let Some(view) = session.view(&uri) {
            send_diagnostics(connection, view.diagnostics());
        }
    }
}

fn send_diagnostics(connection: &Connection, params: PublishDiagnosticsParams) {
    let method = notification::PublishDiagnostics::METHOD.into();
    send(connection, Notification::new(method, params));
}

/// Handles one request. A panic fails the request, not the session.
fn handle_request(request: Request, session: &mut Session) -> Response {
    let id = request.id.clone();
    let method = request.method.clone();
    catch_unwind(AssertUnwindSafe(|| answer(request, session))).unwrap_or_else(|_| {
        let message = format!("bug in rlhf: `{method}` failed; please report it with the text that is open");
        Response::new_err(id, ErrorCode::InternalError as i32, message)
    })
}

fn answer(request: Request, session: &mut Session) -> Response {
    match request.method.as_str() {
        request::HoverRequest::METHOD => respond(request, |params| Ok(session.hover(params))),
        request::InlayHintRequest::METHOD => respond(request, |params| Ok(session.hints(params))),
        request::Completion::METHOD => respond(request, |params| Ok(session.complete(params))),
        request::GotoDefinition::METHOD => respond(request, |params| Ok(session.definition(params))),
        request::References::METHOD => respond(request, |params| Ok(session.references(params))),
        request::PrepareRenameRequest::METHOD => respond(request, |params| session.renamable(params)),
        request::Rename::METHOD => respond(request, |params| session.rename(params)),
        request::Formatting::METHOD => respond(request, |params| Ok(session.format(params))),
        request::DocumentSymbolRequest::METHOD => respond(request, |params| Ok(session.symbols(params))),
        request::CodeActionRequest::METHOD => respond(request, |params| Ok(session.actions(params))),
        unknown => {
            let message = format!("`{unknown}` is not supported by this server");
            Response::new_err(request.id, ErrorCode::MethodNotFound as i32, message)
        }
    }
}

fn respond<P: DeserializeOwned, R: Serialize>(request: Request, answer: impl FnOnce(P) -> Answer<R>) -> Response {
    let id = request.id;
    let params = match serde_json::from_value(request.params) {
        Ok(params) => params,
        Err(e) => {
            let message = format!("the parameters of `{}` cannot be read: {e}", request.method);
            return Response::new_err(id, ErrorCode::InvalidParams as i32, message);
        }
    };
    match answer(params) {
        Ok(result) => Response::new_ok(id, result),
        Err(reason) => Response::new_err(id, ErrorCode::RequestFailed as i32, reason),
    }
}

/// Handles a notification. `None` for a malformed one, which is ignored, since notifications have no response.
fn handle_notification(connection: &Connection, notification: Notification, session: &mut Session) -> Option<()> {
    let texts = &mut session.texts;
    let encoding = session.encoding;
    match notification.method.as_str() {
        notification::DidOpenTextDocument::METHOD => {
            let document = parse_params::<DidOpenTextDocumentParams>(notification)?.text_document;
            texts.open(document.uri.clone(), document.version, document.text);
            check_files(session, &document.uri);
        }
        notification::DidChangeTextDocument::METHOD => {
            let params: DidChangeTextDocumentParams = parse_params(notification)?;
            let document = params.text_document;
            texts.change(&document.uri, document.version, params.content_changes, encoding);
        }
        notification::DidSaveTextDocument::METHOD => {
            let document = parse_params::<DidSaveTextDocumentParams>(notification)?.text_document;
            check_files(session, &document.uri);
        }
        notification::DidCloseTextDocument::METHOD => {
            let uri = parse_params::<DidCloseTextDocumentParams>(notification)?.text_document.uri;
            texts.close(&uri);
            send_diagnostics(connection, PublishDiagnosticsParams::new(uri, vec![], None));
        }
        notification::DidChangeWatchedFiles::METHOD => {
            for change in parse_params::<DidChangeWatchedFilesParams>(notification)?.changes {
                texts.invalidate_importers(paths::path_of(&change.uri).as_deref());
            }
        }
        _ => {}
    }
    Some(())
}

fn parse_params<P: DeserializeOwned>(notification: Notification) -> Option<P> {
    serde_json::from_value(notification.params).ok()
}

fn check_files(session: &mut Session, uri: &Uri) {
    if let Some(checker) = &mut session.checker {
        // A panic in the checker loses only its own diagnostics.
        let _ = catch_unwind(AssertUnwindSafe(|| session.texts.check_files(uri, checker)));
    }
}
