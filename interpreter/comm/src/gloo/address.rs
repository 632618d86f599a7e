//! Where ranks meet, and by which address of this machine the others reach it.

use std::hash::{BuildHasher, RandomState};
use std::io::ErrorKind;
use std::net::{
    IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, ToSocketAddrs, UdpSocket,
};
use std::thread;
use std::time::{Duration, Instant};

use crate::{Broken, Result};

/// Between two looks whether rank 0 is there.
const AGAIN: Duration = Duration::from_millis(50);

/// The meeting point: the machine of rank 0, as all ranks reach it.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Point<'a> {
    /// A name or an address, without brackets.
    pub(super) host: &'a str,
    /// The port that rank 0 listens at.
    pub(super) port: u16,
}

impl<'a> Point<'a> {
    /// Reads `host:port`; an IPv6 address stands in brackets.
    pub(super) fn of(text: &'a str) -> Result<Self> {
        let parts = text.rsplit_once(':').and_then(|(host, port)| {
            let bare = host.strip_prefix('[').and_then(|h| h.strip_suffix(']'));
            let host = match bare {
                Some(host) => host,
                None if host.contains(':') => return None,
                None => host,
            };
            let port = port.parse().ok().filter(|port| *port > 0)?;
            (!host.is_empty()).then_some(Point { host, port })
        });
        parts.ok_or_else(|| {
            Broken::because(format!(
                "{text:?} is no place to meet: write the address of rank 0's machine and a free port, as in \
                 10.0.0.1:29500 or [fd00::1]:29500"
            ))
        })
    }

    /// Listens at this point, and gives the address at which this machine reaches it.
    ///
    /// Where the others must know the machine by another address than it does itself, it listens on all: a name that is
    /// loopback here, as Debian has its own, or an address that is forwarded to this machine.
    pub(super) fn listen(&self) -> std::io::Result<(TcpListener, IpAddr)> {
        let is_exact = self.host == "localhost" || self.host.parse::<IpAddr>().is_ok();
        let named = (self.host, self.port)
            .to_socket_addrs()
            .into_iter()
            .flatten();
        let is_local_only = |ip: IpAddr| {
            ip.is_loopback() || matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local())
        };
        for address in named.filter(|address| is_exact || !is_local_only(address.ip())) {
            match TcpListener::bind(address) {
                Err(error) if error.kind() != ErrorKind::AddrInUse => {}
                bound => return Ok((bound?, address.ip())),
            }
        }
        let all = TcpListener::bind((Ipv6Addr::UNSPECIFIED, self.port));
        let all = all.or_else(|_| TcpListener::bind((Ipv4Addr::UNSPECIFIED, self.port)))?;
        Ok((all, Ipv4Addr::LOCALHOST.into()))
    }

    /// Waits until rank 0 listens, and gives the address of this machine that it sees.
    ///
    /// Its name may still be unknown when the ranks start, so it is looked up again each time.
    pub(super) fn reach(&self, end: Instant) -> std::result::Result<IpAddr, String> {
        loop {
            let left = end.saturating_duration_since(Instant::now());
            match self.knock(left) {
                Err(_) if left > AGAIN => thread::sleep(AGAIN),
                answer => return answer,
            }
        }
    }

    /// Tries once whether rank 0 listens.
    pub(super) fn knock(&self, patience: Duration) -> std::result::Result<IpAddr, String> {
        let addresses = (self.host, self.port).to_socket_addrs();
        let mut why = format!("{} has no address", self.host);
        for address in addresses.map_err(|e| e.to_string())? {
            let stream = TcpStream::connect_timeout(&address, patience.max(AGAIN));
            match stream.and_then(|stream| stream.local_addr()) {
                Ok(own) => return Ok(own.ip()),
                Err(error) => why = error.to_string(),
            }
        }
        Err(why)
    }
}

/// Whether a meeting point neither takes nor refuses a call. A rank 0 that is merely late refuses; a firewall does not.
pub fn is_silent(meet: &str, patience: Duration) -> bool {
    let is_silent = |address| {
        TcpStream::connect_timeout(&address, patience)
            .is_err_and(|e| e.kind() != ErrorKind::ConnectionRefused)
    };
    meet.to_socket_addrs()
        .is_ok_and(|mut addresses| addresses.all(is_silent))
}

/// The address of this machine at which all ranks reach it: `own`, unless others cannot use that one.
///
/// Rank 0 sees itself by loopback, and so do the ranks beside it where its machine's name stands for that. The others
/// decide: a rank on another machine, or else the first one.
pub(super) fn common(own: IpAddr, others: &[IpAddr]) -> IpAddr {
    let far = others.iter().find(|other| !other.is_loopback());
    match far.or(others.first()) {
        Some(&other) if own.is_loopback() || own.is_ipv4() != other.is_ipv4() => {
            source(SocketAddr::new(other, 1)).unwrap_or(own)
        }
        _ => own,
    }
}

/// Which address of ours the system would use towards another. A datagram socket sends nothing to find out.
fn source(to: SocketAddr) -> std::io::Result<IpAddr> {
    let any: IpAddr = match to {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect(to)?;
    Ok(socket.local_addr()?.ip())
}

/// A point at which ranks of this machine can meet, `127.0.0.1:port`: free, and below the ports that systems give to
/// connections, one of which might take it before the ranks come.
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
    fn meeting_points_are_names_or_addresses_with_a_port() -> Result<()> {
        let point = |host, port| Point { host, port };
        assert_eq!(Point::of("node-0:29500")?, point("node-0", 29500));
        assert_eq!(Point::of("10.0.0.1:80")?, point("10.0.0.1", 80));
        assert_eq!(Point::of("[fd00::1]:80")?, point("fd00::1", 80));
        for wrong in [
            "node-0",
            "node-0:",
            ":80",
            "fd00::1:80",
            "node-0:0",
            "a:99999",
        ] {
            let error = Point::of(wrong).expect_err(wrong);
            assert!(error.message.contains("10.0.0.1:29500"), "{error}");
        }
        Ok(())
    }

    #[test]
    fn a_point_on_this_machine_is_reached_by_loopback() -> std::result::Result<(), String> {
        let listener = TcpListener::bind("127.0.0.1:0").map_err(|e| e.to_string())?;
        let port = listener.local_addr().map_err(|e| e.to_string())?.port();
        let host = "127.0.0.1";
        let end = Instant::now() + Duration::from_secs(60);
        assert!(Point { host, port }.reach(end)?.is_loopback());
        drop(listener);
        assert!(Point { host, port }.reach(Instant::now()).is_err());
        Ok(())
    }

    #[test]
    fn loopback_serves_where_the_others_use_it() {
        let here = IpAddr::from(Ipv4Addr::LOCALHOST);
        let there = IpAddr::from([10, 0, 0, 7]);
        assert_eq!(common(here, &[here, here]), here);
        assert_eq!(common(there, &[here, there]), there);
        assert_eq!(common(here, &[]), here);
    }
}
