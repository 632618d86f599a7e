//! Proxy selection from environment variables, as in curl, pip and huggingface_hub.

use percent_encoding::percent_decode_str;
use url::Url;

use crate::secrets::Secret;

/// Help for a proxy URL that the HTTP client refuses.
pub const EXPECTED: &str = "expected `http://host:port`, `http://name:password@host:port` or `socks5://host:port`";

/// An HTTP or SOCKS proxy.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Proxy {
    /// URL of the proxy, which may hold a password.
    address: Secret,
    /// The environment variable or the option that names it.
    pub variable: String,
}

impl Proxy {
    /// The proxy that a program gives as `proxy:`.
    pub fn declared(address: &str) -> Proxy {
        Proxy { address: Secret::new(address), variable: "`proxy:`".into() }
    }

    /// Returns the proxy for a URL; `None` for a direct connection.
    pub fn of(url: &Url) -> Option<Proxy> {
        Proxy::among(url, &|name| std::env::var(name).ok())
    }

    fn among(url: &Url, variables: &dyn Fn(&str) -> Option<String>) -> Option<Proxy> {
        // The lower-case variable wins, even if it is empty.
        let either = |name: &str| {
            let names = [name.to_lowercase(), name.to_uppercase()];
            let mut set = names.into_iter().filter_map(|n| Some((variables(&n)?, n)));
            set.next().filter(|(value, _)| !value.trim().is_empty())
        };
        if either("no_proxy").is_some_and(|(list, _)| is_direct(url, &list)) {
            return None;
        }
        let own = either(&format!("{}_proxy", url.scheme()));
        let (address, variable) = own.or_else(|| either("all_proxy"))?;
        Some(Proxy { address: Secret::new(address.trim()), variable })
    }

    /// The URL as ureq reads it, with decoded credentials.
    pub fn url(&self) -> String {
        let (scheme, user, host) = self.parts();
        let scheme = match scheme {
            // ureq's SOCKS5 always resolves host names at the proxy.
            "socks5h" => "socks5",
            other => other,
        };
        let user = user.map(|user| {
            let user = percent_decode_str(user).decode_utf8_lossy();
            if user.contains(':') { format!("{user}@") } else { format!("{user}:@") }
        });
        let user = user.unwrap_or_default();
        format!("{scheme}://{user}{host}")
    }

    /// Returns host and port, without credentials.
    pub fn host(&self) -> &str {
        self.parts().2
    }

    /// Splits the URL into scheme, credentials, and host with port.
    fn parts(&self) -> (&str, Option<&str>, &str) {
        let address = self.address.expose();
        let (scheme, rest) = address.split_once("://").unwrap_or(("http", address));
        let (user, host) = rest.rsplit_once('@').unzip();
        (scheme, user, host.unwrap_or(rest).trim_end_matches('/'))
    }
}

/// Whether a `NO_PROXY` list contains a URL's host or one of its parent domains.
fn is_direct(url: &Url, list: &str) -> bool {
    let host = url.host_str().unwrap_or_default().to_lowercase();
    let port = url.port_or_known_default().map(|port| port.to_string());
    list.split(',').map(|one| one.trim().to_lowercase()).any(|one| {
        let (name, its_port) = match one.rsplit_once(':') {
            Some((name, port)) if port.parse::<u16>().is_ok() => (name, Some(port.to_string())),
            _ => (&*one, None),
        };
        let name = name.trim_start_matches('*').trim_start_matches('.');
        let same = host == name || host.strip_suffix(name).is_some_and(|rest| rest.ends_with('.'));
        one == "*" || (!name.is_empty() && same && (its_port.is_none() || its_port == port))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(url: &str, set: &[(&str, &str)]) -> Option<String> {
        let url = Url::parse(url).expect("an address");
        let variables = |name: &str| {
            let found = set.iter().find(|(n, _)| *n == name);
            found.map(|(_, value)| value.to_string())
        };
        Proxy::among(&url, &variables).map(|proxy| proxy.address.expose().into())
    }

    #[test]
    fn an_address_has_the_proxy_of_its_scheme() {
        let hub = "https://huggingface.co/x";
        let (client, all) = (("HTTPS_PROXY", "a:1"), ("ALL_PROXY", "b:2"));
        assert_eq!(of(hub, &[client, all]).as_deref(), Some("a:1"));
        assert_eq!(of("http://mirror/x", &[client, all]).as_deref(), Some("b:2"));
        assert_eq!(of("http://mirror/x", &[client]), None);
        assert_eq!(of(hub, &[client, ("https_proxy", "c:3")]).as_deref(), Some("c:3"));
        assert_eq!(of(hub, &[client, ("https_proxy", "")]), None);
    }

    #[test]
    fn hosts_of_a_list_are_reached_directly() {
        let of = |host: &str, list: &str| {
            let url = format!("http://{host}/x");
            of(&url, &[("http_proxy", "a:1"), ("NO_PROXY", list)]).is_none()
        };
        assert!(of("hub.local", "other, hub.local"));
        assert!(of("cdn.hub.local", ".hub.local"));
        assert!(of("cdn.hub.local", "hub.local"));
        assert!(of("127.0.0.1:8000", "127.0.0.1"));
        assert!(of("hub.local", "*"));
        assert!(!of("myhub.local", "hub.local"));
        assert!(!of("hub.local:80", "hub.local:8000"));
        assert!(!of("hub.local", ""));
    }

    #[test]
    fn a_password_is_sent_as_it_was_before_it_was_written_for_an_address() {
        let coded = Proxy::declared("http://me:p%40ss@proxy:3128/");
        assert_eq!(coded.url(), "http://me:p@ss@proxy:3128");
        assert_eq!(coded.host(), "proxy:3128");
    }
}
