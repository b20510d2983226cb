//! Parses the PROXY protocol v2 header, which a load balancer sends at the start of a connection.
//! It is read only from configured proxies.
//!
//! The header has 16 fixed bytes: the signature, the version and command, the address family and
//! transport, and the length of the rest. The rest has the source and destination addresses, the
//! source and destination ports, and optional TLVs.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use tokio::io::{AsyncRead, AsyncReadExt as _};

const SIGNATURE: &[u8; 12] = b"\r\n\r\n\0\r\nQUIT\n";
/// The size limit for the addresses and TLVs. TLVs are skipped.
const REST_BYTES_MAX: usize = 2_048;

/// The high nibble of the byte after the signature.
const VERSION: u8 = 2;
/// The commands, in the low nibble of that byte.
const LOCAL: u8 = 0;
const PROXY: u8 = 1;
/// The values of the byte with the address family and the transport.
const TCP_OVER_IPV4: u8 = 0x11;
const TCP_OVER_IPV6: u8 = 0x21;

/// Reads the header and returns the client's address, or `None` for a LOCAL command such as a
/// health check.
pub(super) async fn read_source(
    stream: &mut (impl AsyncRead + Unpin),
) -> io::Result<Option<SocketAddr>> {
    let mut head = [0; 16];
    stream.read_exact(&mut head).await?;
    let (signature, [command, family, high, low]) = split(&head)?;
    if signature != SIGNATURE || command >> 4 != VERSION {
        return Err(invalid("expected a PROXY protocol version 2 header"));
    }

    let length = usize::from(u16::from_be_bytes([high, low]));
    if length > REST_BYTES_MAX {
        return Err(invalid("the PROXY header is too large"));
    }
    let mut rest = vec![0; length];
    stream.read_exact(&mut rest).await?;

    match (command & 0xf, family) {
        (LOCAL, _) => Ok(None),
        (PROXY, TCP_OVER_IPV4) => parse_ipv4(&rest).map(Some),
        (PROXY, TCP_OVER_IPV6) => parse_ipv6(&rest).map(Some),
        _ => Err(invalid("the PROXY header has no TCP source address")),
    }
}

fn split(head: &[u8; 16]) -> io::Result<(&[u8; 12], [u8; 4])> {
    let (signature, rest) = head.split_first_chunk().ok_or_else(truncated)?;
    let rest = rest.try_into().map_err(|_| truncated())?;
    Ok((signature, rest))
}

fn parse_ipv4(rest: &[u8]) -> io::Result<SocketAddr> {
    // The four bytes in between are the destination address.
    let [a, b, c, d, _, _, _, _, high, low] = *rest.first_chunk().ok_or_else(truncated)?;
    let port = u16::from_be_bytes([high, low]);
    Ok((Ipv4Addr::new(a, b, c, d), port).into())
}

fn parse_ipv6(rest: &[u8]) -> io::Result<SocketAddr> {
    let address: [u8; 16] = *rest.first_chunk().ok_or_else(truncated)?;
    // The source port follows the two addresses of 16 bytes.
    let port = rest.get(32..34).and_then(<[u8]>::first_chunk);
    let port = u16::from_be_bytes(*port.ok_or_else(truncated)?);
    Ok((Ipv6Addr::from(address), port).into())
}

fn truncated() -> io::Error {
    invalid("the PROXY header is truncated")
}

fn invalid(reason: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn read(command: u8, family: u8, rest: &[u8]) -> Result<Option<String>, String> {
        let length = u16::try_from(rest.len()).unwrap().to_be_bytes();
        let head = [&SIGNATURE[..], &[command, family], &length, rest].concat();
        let source = read_source(&mut &head[..]).await;
        let source = source.map_err(|error| error.to_string())?;
        Ok(source.map(|source| source.to_string()))
    }

    /// Covers IPv4, IPv6, the LOCAL command and malformed headers.
    #[tokio::test]
    async fn header_yields_the_client_address() {
        let four = [192, 0, 2, 9, 10, 0, 0, 1, 0x13, 0xc4, 0x13, 0xc5, 9, 9, 9];
        assert_eq!(
            read(0x21, 0x11, &four).await,
            Ok(Some("192.0.2.9:5060".into()))
        );
        let mut six = [0; 36];
        (six[15], six[32], six[33]) = (1, 0x13, 0xc4);
        assert_eq!(read(0x21, 0x21, &six).await, Ok(Some("[::1]:5060".into())));
        assert_eq!(read(0x20, 0, &[]).await, Ok(None));
        for (command, family, rest) in [
            (0x11, 0x11, &four[..]),
            (0x21, 0x12, &four),
            (0x21, 0x11, &four[..9]),
            (0x21, 0x21, &six[..33]),
            (0x21, 0x11, &[0; 3_000]),
        ] {
            assert!(
                read(command, family, rest).await.is_err(),
                "{command:x} {family:x}"
            );
        }
        assert!(
            read_source(&mut &b"INVITE sip:a@b SIP/2.0\r\n"[..])
                .await
                .is_err()
        );
    }
}
