//! Finds other hosts that use an address, with an ARP probe (RFC 5227) or a neighbour solicitation
//! (RFC 4861). A host does not respond to its own probe, so that also works on the holder.

use std::collections::BTreeSet;
use std::fmt;
use std::io::{self, ErrorKind, Read as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV6};
use std::os::fd::AsRawFd as _;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use nix::libc::ARPHRD_ETHER;
use nix::sys::socket::{LinkAddr, bind};
use socket2::{Domain, Protocol, Socket, Type};
use tracing::{debug, info, warn};

use callring_runtime::connections::is_unassigned;

/// How long a probe collects responses.
const RESPONSE_TIME: Duration = Duration::from_millis(300);
/// The time between two probes of the holder.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

const ETHERTYPE_ARP: u16 = 0x0806;
/// The start of an ARP packet for Ethernet and IPv4: the two types and their address lengths.
const ARP_HEAD: [u8; 6] = [0, 1, 8, 0, 6, 4];
const ARP_REQUEST: [u8; 2] = [0, 1];
const ETHERNET_HEADER_BYTES: usize = 14;
const NEIGHBOUR_SOLICITATION: u8 = 135;
const NEIGHBOUR_ADVERTISEMENT: u8 = 136;
/// The type and length of the options for a link-layer address (RFC 4861 4.6.1).
const SOURCE_ADDRESS_OPTION: [u8; 2] = [1, 1];
const TARGET_ADDRESS_OPTION: [u8; 2] = [2, 1];

/// An Ethernet address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct MacAddress([u8; 6]);

impl fmt::Display for MacAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.map(|byte| format!("{byte:02x}")).join(":"))
    }
}

/// Returns the other hosts on `interface` that have `address`. It blocks for [`RESPONSE_TIME`].
///
/// # Errors
/// Without `CAP_NET_RAW`, and on an interface other than Ethernet.
pub(crate) fn hosts_with(address: IpAddr, interface: &str) -> io::Result<BTreeSet<MacAddress>> {
    let link = nix::ifaddrs::getifaddrs()?
        .filter(|entry| entry.interface_name == interface)
        .find_map(|entry| entry.address?.as_link_addr().copied())
        .filter(|link| link.hatype() == ARPHRD_ETHER)
        .ok_or(ErrorKind::Unsupported)?;
    let own = MacAddress(link.addr().ok_or(ErrorKind::Unsupported)?);

    let mut socket = match address {
        IpAddr::V4(address) => send_arp_probe(address, &link, own)?,
        IpAddr::V6(address) => send_solicitation(address, interface, &link, own)?,
    };

    let mut hosts = BTreeSet::new();
    let mut buffer = [0; 128];
    let deadline = Instant::now() + RESPONSE_TIME;
    socket.set_read_timeout(Some(RESPONSE_TIME / 10))?;
    while Instant::now() < deadline {
        let packet = match socket.read(&mut buffer) {
            Ok(length) => &buffer[..length],
            Err(error)
                if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) =>
            {
                continue;
            }
            Err(error) => return Err(error),
        };
        hosts.extend(match address {
            IpAddr::V4(address) => arp_sender(packet, address),
            IpAddr::V6(address) => advertised_host(packet, address),
        });
    }

    hosts.remove(&own);
    Ok(hosts)
}

/// The probe's sender address is 0.0.0.0, so it changes no host's ARP cache.
fn send_arp_probe(address: Ipv4Addr, link: &LinkAddr, own: MacAddress) -> io::Result<Socket> {
    let protocol = Protocol::from(i32::from(ETHERTYPE_ARP.to_be()));
    let socket = Socket::new(Domain::PACKET, Type::RAW, Some(protocol))?;
    bind(socket.as_raw_fd(), link)?;

    let ethernet = [&[0xff; 6][..], &own.0, &ETHERTYPE_ARP.to_be_bytes()].concat();
    let sender = [&own.0[..], &Ipv4Addr::UNSPECIFIED.octets()].concat();
    let target = [&[0; 6][..], &address.octets()].concat();
    socket.send(&[&ethernet[..], &ARP_HEAD, &ARP_REQUEST, &sender, &target].concat())?;
    Ok(socket)
}

/// Returns the sender of an ARP frame, if it has `address`.
fn arp_sender(frame: &[u8], address: Ipv4Addr) -> Option<MacAddress> {
    let packet = frame
        .get(ETHERNET_HEADER_BYTES..)?
        .strip_prefix(&ARP_HEAD)?;
    let (host, rest) = packet.get(ARP_REQUEST.len()..)?.split_first_chunk()?;
    rest.starts_with(&address.octets())
        .then_some(MacAddress(*host))
}

fn send_solicitation(
    address: Ipv6Addr,
    interface: &str,
    link: &LinkAddr,
    own: MacAddress,
) -> io::Result<Socket> {
    let socket = Socket::new(Domain::IPV6, Type::RAW, Some(Protocol::ICMPV6))?;
    socket.bind_device(Some(interface.as_bytes()))?;
    socket.set_multicast_hops_v6(255)?;
    socket.set_multicast_loop_v6(false)?;

    // The solicited-node multicast address (RFC 4291 2.7.1).
    let prefix = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00, 0);
    let group = Ipv6Addr::from_bits(prefix.to_bits() | (address.to_bits() & 0xff_ffff));
    let index = u32::try_from(link.ifindex()).expect("an interface index is a C int");

    // The kernel fills in the checksum.
    let head = [NEIGHBOUR_SOLICITATION, 0, 0, 0, 0, 0, 0, 0];
    let packet = [&head[..], &address.octets(), &SOURCE_ADDRESS_OPTION, &own.0].concat();
    socket.send_to(&packet, &SocketAddrV6::new(group, 0, 0, index).into())?;
    Ok(socket)
}

/// Returns the host that an ICMPv6 packet advertises for `address`.
fn advertised_host(packet: &[u8], address: Ipv6Addr) -> Option<MacAddress> {
    let ([NEIGHBOUR_ADVERTISEMENT, ..], body) = packet.split_first_chunk::<8>()? else {
        return None;
    };
    let options = body.strip_prefix(&address.octets())?;
    let host = options
        .strip_prefix(&TARGET_ADDRESS_OPTION)?
        .first_chunk()?;
    Some(MacAddress(*host))
}

/// Logs a warning if another host uses the virtual IP while this one holds it. It stops when it is
/// dropped.
///
/// The address is not released, because the other host may be a member that is cut off.
pub(super) struct ConflictMonitor {
    _stop: mpsc::Sender<()>,
}

impl ConflictMonitor {
    pub(super) fn start(address: IpAddr, interface: String) -> Self {
        let (stop, stopped) = mpsc::channel();
        thread::spawn(move || {
            let mut previous = BTreeSet::new();
            let mut reported = BTreeSet::new();
            while stopped.recv_timeout(PROBE_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let current = rivals_of_holder(address, &interface);
                // Two members can have the address for a moment while it moves.
                let lasting = &current & &previous;
                for host in lasting.difference(&reported) {
                    warn!(
                        %address, %host,
                        "another host also uses the virtual IP, so calls will fail; unless it is \
                         a member that is cut off, give [virtual_ip] an unused `address`"
                    );
                }
                if lasting.is_empty() && !reported.is_empty() {
                    info!(%address, "the conflict over the virtual IP has ended on this host");
                }
                (previous, reported) = (current, lasting);
            }
        });
        Self { _stop: stop }
    }
}

/// Returns the other hosts with `address`, if this host has it.
fn rivals_of_holder(address: IpAddr, interface: &str) -> BTreeSet<MacAddress> {
    if is_unassigned(address) {
        return BTreeSet::new();
    }
    hosts_with(address, interface).unwrap_or_else(|error| {
        debug!(%error, "cannot probe for other hosts with the virtual IP");
        BTreeSet::new()
    })
}
