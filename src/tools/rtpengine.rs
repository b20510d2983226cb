//! Runs rtpengine as a child process, on loopback and without its kernel module.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::ops::Range;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use super::cluster::Cluster;
use super::process::{ProcessSet, Server};

/// The control port. Instances differ by IP address, so that a user agent can identify the source
/// of its audio.
const PORT: u16 = 2223;
const RTP_PORTS: Range<u16> = 20_000..30_000;
/// The ports of an engine that may share its IP address with others.
const SHARED_PORTS: u16 = 1_000;

/// A running rtpengine. Dropping it kills the process.
#[derive(Debug)]
pub struct Engine {
    /// The child process.
    pub process: Server,
    /// The address of the ng control protocol. RTP uses the same IP address.
    pub address: SocketAddr,
    /// Keeps other instances from using its RTP ports.
    _reservation: Option<TcpListener>,
}

impl Engine {
    /// Starts rtpengine and waits until it listens.
    ///
    /// # Errors
    /// If rtpengine is not installed or does not start.
    pub fn start(cluster: &Cluster) -> io::Result<Self> {
        Self::start_in(&cluster.processes, cluster.dir())
    }

    /// Like [`Engine::start`], as one of `processes` and with its log in `dir`.
    ///
    /// # Errors
    /// If rtpengine is not installed or does not start.
    pub fn start_in(processes: &ProcessSet, dir: &Path) -> io::Result<Self> {
        Self::start_with(processes, dir, &[])
    }

    /// Like [`Engine::start_in`], with further options. They override the default port range.
    ///
    /// # Errors
    /// If rtpengine is not installed or does not start.
    pub fn start_with(processes: &ProcessSet, dir: &Path, options: &[&str]) -> io::Result<Self> {
        Self::start_on(processes, dir, None, options)
    }

    /// Like [`Engine::start_with`], with RTP on `interface` if that is set.
    pub(super) fn start_on(
        processes: &ProcessSet,
        dir: &Path,
        interface: Option<IpAddr>,
        options: &[&str],
    ) -> io::Result<Self> {
        let address = free_address(PORT)?;
        let reservation = interface.map(reserve_ports).transpose()?;
        let ports = match &reservation {
            Some(listener) => {
                let first = listener.local_addr()?.port();
                first..first + SHARED_PORTS
            }
            None => RTP_PORTS,
        };

        let mut command = Command::new("rtpengine");
        command
            .args(["--config-file=none", "--foreground", "--log-stderr"])
            .args(["--table=-1", "--num-threads=2", "--dtmf-log-ng-tcp"])
            .arg(format!("--port-min={}", ports.start))
            .arg(format!("--port-max={}", ports.end - 1))
            .arg(format!("--interface={}", interface.unwrap_or(address.ip())))
            .arg(format!("--listen-ng={address}"))
            .arg(format!("--listen-tcp-ng={address}"))
            .args(options);

        let process = Server::start(processes, command, address, dir).map_err(explain_missing)?;
        let engine = Self {
            process,
            address,
            _reservation: reservation,
        };
        // This checks that the control protocol responds.
        engine.calls()?;
        Ok(engine)
    }

    /// Returns the `[[media]]` table that configures a node to use it.
    #[must_use]
    pub fn table(&self) -> String {
        // `dead_ms` is long, because a slow reply only means that the machine is busy. On loopback,
        // the closed port reveals a crash at once.
        format!(
            "[[media]]\nng = \"{0}\"\nng_tcp = \"{0}\"\ndead_ms = 10000\n",
            self.address
        )
    }

    /// Returns the number of its calls, up to 32.
    ///
    /// # Errors
    /// If it does not respond with a call list.
    pub fn calls(&self) -> io::Result<usize> {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
        socket.set_read_timeout(Some(Duration::from_secs(30)))?;

        let cookie = format!("{:016x} ", getrandom::u64().map_err(io::Error::other)?);
        socket.send_to(
            format!(r#"{cookie}{{"command":"list"}}"#).as_bytes(),
            self.address,
        )?;

        let mut response = [0; 8_192];
        let length = socket.recv(&mut response)?;
        let response: serde_json::Value =
            serde_json::from_slice(response.get(cookie.len()..length).unwrap_or_default())?;
        response["calls"]
            .as_array()
            .map(Vec::len)
            .ok_or_else(|| io::Error::other("rtpengine's response has no call list"))
    }
}

/// Picks a random loopback IP address and the first port from `port` on that is free there for UDP
/// and TCP.
pub(super) fn free_address(port: u16) -> io::Result<SocketAddr> {
    let [a, b, c, _] = getrandom::u32().map_err(io::Error::other)?.to_le_bytes();
    // The address is in 127.128.0.0/9, away from 127.0.0.1, and its last byte is neither 0 nor 255.
    let ip = Ipv4Addr::new(127, a | 128, b, c % 254 + 1);

    (port..port + 100)
        .map(|port| SocketAddr::from((ip, port)))
        .find(|address| UdpSocket::bind(address).is_ok() && TcpListener::bind(address).is_ok())
        .ok_or_else(|| io::Error::other("cannot listen on any address in 127.0.0.0/8"))
}

/// Reserves a range of RTP ports, by listening for TCP on its first. rtpengine binds a UDP port
/// even if another engine has it.
fn reserve_ports(ip: IpAddr) -> io::Result<TcpListener> {
    let mut firsts = RTP_PORTS.step_by(SHARED_PORTS.into());
    let free = firsts.find_map(|port| TcpListener::bind((ip, port)).ok());
    free.ok_or_else(|| io::Error::other(format!("too many media engines are running on {ip}")))
}

fn explain_missing(error: io::Error) -> io::Error {
    match error.kind() {
        io::ErrorKind::NotFound => io::Error::other(
            "audio needs rtpengine, which is not in PATH; on Debian and Ubuntu: \
             apt install --no-install-recommends rtpengine-daemon",
        ),
        _ => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn engines_on_one_address_get_disjoint_ports() {
        let ip = free_address(PORT).unwrap().ip();
        let reservations = [(); 2].map(|()| reserve_ports(ip).unwrap());
        let [one, other] = reservations.map(|listener| listener.local_addr().unwrap().port());
        assert!(one.abs_diff(other) >= SHARED_PORTS);
    }
}
