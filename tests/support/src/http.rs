//! Enough of HTTP for a mock server on loopback: one request per connection.

use std::collections::HashMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;

use serde_json::Value;

/// A request that a server has read.
pub struct Request {
    pub method: String,
    pub path: String,
    /// Headers, keyed by their lower-case names.
    pub headers: HashMap<String, String>,
    pub body: Vec<u8>,
}

impl Request {
    /// Reads the request of a connection; none if the client leaves before its end.
    pub fn read(stream: &TcpStream) -> Option<Request> {
        let mut reader = BufReader::new(stream);
        let head: Vec<String> =
            reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
        let headers = head.iter().filter_map(|line| line.split_once(": "));
        let headers: HashMap<String, String> =
            headers.map(|(name, value)| (name.to_lowercase(), value.into())).collect();

        let length = match headers.get("content-length") {
            Some(length) => length.parse().ok()?,
            None => 0,
        };
        let mut body = vec![0; length];
        reader.read_exact(&mut body).ok()?;

        let mut request_line = head.first()?.split(' ');
        Some(Request { method: request_line.next()?.into(), path: request_line.next()?.into(), headers, body })
    }

    /// The body as JSON; null if it is none.
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_default()
    }
}

/// A server's answer to a request.
#[derive(Clone)]
pub enum Reply {
    Json(Value),
    /// A status, lines of headers, and a body.
    Raw(u16, &'static str, String),
    /// No response: the connection stays open until the client closes it.
    Silence,
}

/// A listener on a free port, and its URL.
pub fn listen() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let url = format!("http://{}", listener.local_addr().expect("it is bound"));
    (listener, url)
}

/// The head of a response whose body has `length` bytes. Each line of `headers` ends with CRLF.
pub fn head(status: u16, headers: &str, length: usize) -> String {
    format!("HTTP/1.1 {status} -\r\nconnection: close\r\n{headers}content-length: {length}\r\n\r\n")
}

/// Starts a server that gives each request and its connection to `respond`, on a thread of its own. Returns its URL.
pub fn serve_connections(
    respond: impl Fn(Request, &TcpStream) -> std::io::Result<()> + Send + Sync + 'static,
) -> String {
    let (listener, url) = listen();
    let respond = Arc::new(respond);
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let respond = respond.clone();
            // A client may be gone before it has the whole response.
            std::thread::spawn(move || Request::read(&stream).map(|request| respond(request, &stream)));
        }
    });
    url
}

/// Starts a server of JSON, and returns its URL.
pub fn serve(answer: impl Fn(&Request) -> Reply + Send + Sync + 'static) -> String {
    serve_connections(move |request, mut stream| {
        let (status, headers, body) = match answer(&request) {
            Reply::Json(value) => (200, "", value.to_string()),
            Reply::Raw(status, headers, body) => (status, headers, body),
            Reply::Silence => return stream.read(&mut [0]).map(drop),
        };
        let head = head(status, &format!("content-type: application/json\r\n{headers}"), body.len());
        stream.write_all((head + &body).as_bytes())
    })
}
