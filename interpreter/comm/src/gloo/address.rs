//! The rendezvous endpoint, and the address at which other ranks reach this machine.

use std::hash::{BuildHasher, RandomState};
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, ToSocketAddrs, UdpSocket};
use std::thread;
use std::time::{Duration, Instant};

use crate::{CommError, Result};

/// Pause between attempts to reach rank 0.
const POLL: Duration = Duration::from_millis(50);

/// The rendezvous endpoint: the machine of rank 0, as all ranks reach it.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Endpoint<'a> {
    /// A name or an address, without brackets.
    pub(super) host: &'a str,
    /// The port that rank 0 listens at.
    pub(super) port: u16,
}

impl<'a> Endpoint<'a> {
    /// Parses `host:port`; an IPv6 address is in brackets.
    pub(super) fn parse(text: &'a str) -> Result<Self> {
        let parts = text.rsplit_once(':').and_then(|(host, port)| {
            let bracketed = host.strip_prefix('[').and_then(|h| h.strip_suffix(']'));
            let host = match bracketed {
                Some(host) => host,
                None if host.contains(':') => return None,
                None => host,
            };
            let port = port.parse().ok().filter(|port| *port > 0)?;
            (!host.is_empty()).then_some(Endpoint { host, port })
        });

        parts.ok_or_else(|| {
            CommError::new(format!(
                "{text:?} is not a rendezvous address: write the address of rank 0's machine and a free port, as in \
                 10.0.0.1:29500 or [fd00::1]:29500"
            ))
        })
    }

    /// Listens at this endpoint, and returns the address at which this machine reaches it.
    ///
    /// It listens on all interfaces if other ranks know the machine by an address that it does not have: a host name that
    /// resolves to loopback here, as on Debian, or an address that is forwarded to this machine.
    pub(super) fn listen(&self) -> std::io::Result<(TcpListener, IpAddr)> {
        let is_literal_or_localhost = self.host == "localhost" || self.host.parse::<IpAddr>().is_ok();
        let resolved = (self.host, self.port).to_socket_addrs().into_iter().flatten();
        let is_local_only = |ip: IpAddr| ip.is_loopback() || matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());

        for address in resolved.filter(|address| is_literal_or_localhost || !is_local_only(address.ip())) {
            match TcpListener::bind(address) {
                Ok(listener) => return Ok((listener, address.ip())),
                Err(error) if error.kind() == ErrorKind::AddrInUse => return Err(error),
                // The address may not be one of this machine's, so try the next.
                Err(_) => {}
            }
        }

        // No resolved address is usable here, so listen on all interfaces.
        let listener = TcpListener::bind((Ipv6Addr::UNSPECIFIED, self.port));
        let listener = listener.or_else(|_| TcpListener::bind((Ipv4Addr::UNSPECIFIED, self.port)))?;
        Ok((listener, Ipv4Addr::LOCALHOST.into()))
    }

    /// Waits until rank 0 listens, and returns this machine's address as rank 0 sees it.
    ///
    /// Rank 0's host name may not resolve yet when the ranks start, so it is looked up at every attempt.
    pub(super) fn reach(&self, deadline: Instant) -> std::result::Result<IpAddr, String> {
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            match self.try_connect(remaining) {
                Err(_) if remaining > POLL => thread::sleep(POLL),
                answer => return answer,
            }
        }
    }

    /// Tries once to connect to rank 0.
    pub(super) fn try_connect(&self, timeout: Duration) -> std::result::Result<IpAddr, String> {
        let addresses = (self.host, self.port).to_socket_addrs();
        let mut reason = format!("{} has no address", self.host);
        for address in addresses.map_err(|e| e.to_string())? {
            let stream = TcpStream::connect_timeout(&address, timeout.max(POLL));
            match stream.and_then(|stream| stream.local_addr()) {
                Ok(local_address) => return Ok(local_address.ip()),
                Err(error) => reason = error.to_string(),
            }
        }
        Err(reason)
    }
}

/// Whether an endpoint neither accepts nor refuses a connection. A rank 0 that is merely late refuses; a firewall does not.
pub fn is_silent(rendezvous_address: &str, timeout: Duration) -> bool {
    let is_silent = |address| {
        TcpStream::connect_timeout(&address, timeout).is_err_and(|e| e.kind() != ErrorKind::ConnectionRefused)
    };
    rendezvous_address.to_socket_addrs().is_ok_and(|mut addresses| addresses.all(is_silent))
}

/// The address that this rank advertises to its peers: `local_address`, unless they cannot reach that one.
///
/// A loopback address, which rank 0 always has, is useless on other machines, and so is one of another IP version. It is replaced
/// by the local address of the route to a peer, preferably a remote one.
pub(super) fn advertised(local_address: IpAddr, others: &[IpAddr]) -> IpAddr {
    let remote = others.iter().find(|other| !other.is_loopback());
    match remote.or(others.first()) {
        Some(&other) if local_address.is_loopback() || local_address.is_ipv4() != other.is_ipv4() => {
            route_source(SocketAddr::new(other, 1)).unwrap_or(local_address)
        }
        _ => local_address,
    }
}

/// The local address that the system routes from towards `to`. A UDP socket finds it without sending.
fn route_source(to: SocketAddr) -> std::io::Result<IpAddr> {
    let any: IpAddr = match to {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect(to)?;
    Ok(socket.local_addr()?.ip())
}

/// A rendezvous endpoint for local ranks, `127.0.0.1:port`. The port is free and below the ephemeral range, where an outgoing
/// connection might take it before the ranks start.
///
/// The port is random: processes that start together must not try the same ones.
pub fn meeting_point() -> String {
    loop {
        let port = 10_000 + (RandomState::new().hash_one(()) % 20_000) as u16;
        if TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok() {
            return format!("127.0.0.1:{port}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_parses_a_host_or_address_with_a_port() -> Result<()> {
        let endpoint = |host, port| Endpoint { host, port };
        assert_eq!(Endpoint::parse("node-0:29500")?, endpoint("node-0", 29500));
        assert_eq!(Endpoint::parse("10.0.0.1:80")?, endpoint("10.0.0.1", 80));
        assert_eq!(Endpoint::parse("[fd00::1]:80")?, endpoint("fd00::1", 80));

        for wrong in ["node-0", "node-0:", ":80", "fd00::1:80", "node-0:0", "a:99999"] {
            let error = Endpoint::parse(wrong).expect_err(wrong);
            assert!(error.message.contains("10.0.0.1:29500"), "{error}");
        }
        Ok(())
    }

    #[test]
    fn endpoint_on_this_machine_is_reached_by_loopback() -> std::result::Result<(), String> {
        let listener = TcpListener::bind("127.0.0.1:0").map_err(|e| e.to_string())?;
        let port = listener.local_addr().map_err(|e| e.to_string())?.port();
        let host = "127.0.0.1";
        let deadline = Instant::now() + Duration::from_secs(60);
        assert!(Endpoint { host, port }.reach(deadline)?.is_loopback());

        drop(listener);
        assert!(Endpoint { host, port }.reach(Instant::now()).is_err());
        Ok(())
    }

    #[test]
    fn advertised_address_stays_loopback_for_local_peers() {
        let here = IpAddr::from(Ipv4Addr::LOCALHOST);
        let there = IpAddr::from([10, 0, 0, 7]);
        assert_eq!(advertised(here, &[here, here]), here);
        assert_eq!(advertised(there, &[here, there]), there);
        assert_eq!(advertised(here, &[]), here);
    }
}
