//! A connectivity probe of the ephemeral ports that gloo and NCCL use between machines. Behind a firewall both would hang until
//! the run's timeout, and name no address.
//!
//! If `GLOO_SOCKET_IFNAME` is set, these ports are not tested, and only the rendezvous address is.

use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use super::Gloo;
use crate::{CommError, Result};

/// Connection timeout. The operating system completes a connection even while the listening process is busy, so only
/// the network can cause this much delay.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);

/// Each rank listens on an ephemeral port and connects to that of the next rank. The ranks then share their results
/// through the store, so that all fail if one does.
///
/// `local_ip` is `None` if gloo chooses the address from an interface name. Such a rank publishes an empty address and
/// is not probed.
pub(super) fn probe(gloo: &Gloo, local_ip: Option<IpAddr>) -> Result<()> {
    let listener = local_ip.and_then(|local_ip| TcpListener::bind((local_ip, 0)).ok());
    let address = listener.as_ref().and_then(|listener| listener.local_addr().ok());
    let addresses = gloo.gather("port", &address.map(|address| address.to_string()).unwrap_or_default())?;

    let rank = gloo.rank;
    let next = (gloo.rank + 1) % gloo.ranks;
    let failure = addresses[next].parse().ok().and_then(|address: SocketAddr| {
        let error = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT.min(gloo.timeout / 2)).err()?;
        Some(format!("rank {rank} cannot reach rank {next} at {address} ({error})"))
    });

    let failures = gloo.gather("reached", &failure.unwrap_or_default())?;
    let Some(failed_rank) = failures.iter().position(|failure| !failure.is_empty()) else {
        return Ok(());
    };

    let message = format!(
        "{}: open the TCP ports of net.ipv4.ip_local_port_range between the machines, or name another network with \
         GLOO_SOCKET_IFNAME and NCCL_SOCKET_IFNAME",
        failures[failed_rank]
    );
    Err(CommError { missing: Some((failed_rank + 1) % gloo.ranks), ..CommError::timeout(message) })
}
