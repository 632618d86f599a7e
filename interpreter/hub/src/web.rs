//! Requests to the hub: through the proxy that is set, with the token for the hub alone, again where that helps.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::mpsc;
use std::time::Duration;

use ureq::{Agent, AgentBuilder, Response};
use url::{Origin, Url};

use super::name::Name;
use super::progress::Observer;
use super::proxy::Proxy;
use super::refused::Refused;
use super::settings::Settings;

/// For a name's addresses, and for a connection to one of them.
const CONNECT: Duration = Duration::from_secs(10);
const REDIRECTS: usize = 10;
/// How often a request is made that the hub could not answer.
const TRIES: u32 = 4;
/// The pause before the second request; each further one is twice as long.
const PAUSE: Duration = Duration::from_secs(1);
/// The longest pause that the hub can ask for. It counts requests by five minutes.
const LONGEST: Duration = Duration::from_secs(300);
/// How often a request waits because the hub asks for it.
const WAITS: u32 = 2;

/// What is asked about one name.
pub struct Web<'s> {
    pub settings: &'s Settings,
    pub name: &'s Name,
    /// Told what takes time.
    pub observer: &'s dyn Observer,
    /// They keep connections, and have one proxy and one limit each.
    agents: RefCell<HashMap<(Option<Proxy>, Duration), Agent>>,
    /// Whether anything has been answered: until then no connection means no network.
    met: Cell<bool>,
}

/// What is wanted of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ask {
    /// What there is to know of it.
    About,
    /// A short text.
    Text,
    /// Its bytes from this one on.
    From(u64),
}

impl<'s> Web<'s> {
    pub fn new(settings: &'s Settings, name: &'s Name, observer: &'s dyn Observer) -> Web<'s> {
        Web {
            settings,
            name,
            observer,
            agents: RefCell::default(),
            met: Cell::new(false),
        }
    }

    /// An address below that of the hub.
    pub fn address(&self, parts: &[&str]) -> Result<Url, Refused> {
        let endpoint = &self.settings.endpoint;
        let wrong = || {
            let what = format!("HF_ENDPOINT is `{endpoint}`, which is no web address");
            Refused::last(what).help("as in `HF_ENDPOINT=https://huggingface.co`")
        };
        let url = Url::parse(endpoint).ok();
        let url = url.filter(|url| matches!(url.scheme(), "http" | "https"));
        let mut url = url.ok_or_else(wrong)?;
        url.path_segments_mut()
            .map_err(|()| wrong())?
            .pop_if_empty()
            .extend(parts);
        Ok(url)
    }

    /// The answer to a request that came to a good end.
    pub fn ask(&self, ask: Ask, url: &Url) -> Result<Response, Refused> {
        let (mut pause, mut tries, mut waits) = (PAUSE, 0, 0);
        loop {
            tries += 1;
            let refused = match self.follow(ask, url) {
                Ok(answer) => return Ok(answer),
                Err(refused) => refused,
            };
            if !refused.again || tries == TRIES {
                return Err(refused);
            }
            match refused.wait {
                None => std::thread::sleep(pause),
                Some(wait) if wait <= LONGEST && waits < WAITS => {
                    waits += 1;
                    self.observer.message(&format!("{}: waiting", refused.what));
                    std::thread::sleep(wait);
                }
                Some(_) => return Err(refused),
            }
            pause *= 2;
        }
    }

    /// Goes where the hub sends the request.
    fn follow(&self, ask: Ask, url: &Url) -> Result<Response, Refused> {
        let mut url = url.clone();
        for _ in 0..REDIRECTS {
            let answer = self.once(ask, &url)?;
            self.met.set(true);
            let to = answer.header("Location").map(|to| url.join(to));
            let next = match to.filter(|_| (300..400).contains(&answer.status())) {
                Some(Ok(next)) => next,
                _ => return Ok(answer),
            };
            // What there is to know of a large file is in the answer that leads to its store.
            let told = answer.header("X-Linked-Etag").is_some() || !self.is_hub(&next);
            if ask == Ask::About && told {
                return Ok(answer);
            }
            url = next;
        }
        let what = format!("{} redirects in a loop", self.settings.endpoint);
        Err(Refused::last(what))
    }

    fn once(&self, ask: Ask, url: &Url) -> Result<Response, Refused> {
        let proxy = Proxy::of(url);
        let limit = match ask {
            Ask::About | Ask::Text => self.settings.answer,
            Ask::From(_) => self.settings.silence,
        };
        let method = match ask {
            Ask::About => "HEAD",
            Ask::Text | Ask::From(_) => "GET",
        };
        let agent = self.agent(proxy.as_ref(), limit)?;
        // A compressed answer would hide the size of the file.
        let mut request = agent
            .request_url(method, url)
            .set("Accept-Encoding", "identity");
        if let Ask::From(start @ 1..) = ask {
            request = request.set("Range", &format!("bytes={start}-"));
        }
        let token = self.settings.token.as_ref().filter(|_| self.is_hub(url));
        if let Some(token) = token {
            request = request.set("Authorization", &format!("Bearer {}", token.text));
        }
        request.call().map_err(|error| match error {
            ureq::Error::Status(_, answer) => {
                self.met.set(true);
                Refused::answered(&answer, url, self.settings, self.name)
            }
            ureq::Error::Transport(error) => {
                let refused = Refused::unreached(&error, url, proxy.as_ref());
                let again = refused.again && self.met.get();
                Refused { again, ..refused }
            }
        })
    }

    /// Whether an address is the hub's own, which alone learns the token.
    fn is_hub(&self, url: &Url) -> bool {
        let own = Url::parse(&self.settings.endpoint).map(|hub| hub.origin());
        let public = Url::parse("https://huggingface.co").map(|hub| hub.origin());
        let is = |origin: Result<Origin, _>| origin.is_ok_and(|origin| origin == url.origin());
        is(own) || is(public)
    }

    fn agent(&self, proxy: Option<&Proxy>, limit: Duration) -> Result<Agent, Refused> {
        let mut agents = self.agents.borrow_mut();
        let key = (proxy.cloned(), limit);
        if let Some(agent) = agents.get(&key) {
            return Ok(agent.clone());
        }
        let mut builder = AgentBuilder::new()
            .redirects(0)
            .resolver(addresses)
            .timeout_connect(CONNECT)
            .timeout_read(limit)
            .timeout_write(limit)
            .user_agent(concat!("rlhf/", env!("CARGO_PKG_VERSION")));
        if let Some(proxy) = proxy {
            builder = builder.proxy(proxy.open()?);
        }
        let agent = builder.build();
        agents.insert(key, agent.clone());
        Ok(agent)
    }
}

/// The system's search for a name's addresses has no limit of its own.
fn addresses(host: &str) -> io::Result<Vec<SocketAddr>> {
    let (send, receive) = mpsc::channel();
    let name = host.to_string();
    std::thread::spawn(move || send.send(name.to_socket_addrs().map(Vec::from_iter)));
    let late = |_| {
        io::Error::new(
            io::ErrorKind::TimedOut,
            "the search for its address took too long",
        )
    };
    receive.recv_timeout(CONNECT).map_err(late)?
}
