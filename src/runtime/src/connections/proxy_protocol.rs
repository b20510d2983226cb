//! Parses the PROXY protocol v2 header, which a load balancer sends at the start of a connection.
//! It is read only from configured proxies.

use std::io;
use std::net::SocketAddr;

use ppp::v2::{Addresses, Command, Header, ParseError, Protocol};
use tokio::io::{AsyncRead, AsyncReadExt as _};

/// The size of the fixed part of the header, which ends with the length of the rest.
const FIXED_BYTES: usize = 16;
/// The size limit for the addresses and TLVs. TLVs are skipped.
const REST_BYTES_MAX: usize = 2_048;

/// Reads the header and returns the client's address, or `None` for a LOCAL command such as a
/// health check. No byte after the header is read.
pub(super) async fn read_source(
    stream: &mut (impl AsyncRead + Unpin),
) -> io::Result<Option<SocketAddr>> {
    let mut bytes = vec![0; FIXED_BYTES];
    stream.read_exact(&mut bytes).await?;
    if let Err(ParseError::Partial(_, length)) = Header::try_from(&bytes[..]) {
        if length > REST_BYTES_MAX {
            return Err(invalid("the PROXY header is too large"));
        }
        bytes.resize(FIXED_BYTES + length, 0);
        stream.read_exact(&mut bytes[FIXED_BYTES..]).await?;
    }

    let header = Header::try_from(&bytes[..]).map_err(|error| match error {
        ParseError::InvalidAddresses(..) => invalid("the PROXY header is truncated"),
        _ => invalid("expected a PROXY protocol version 2 header"),
    })?;
    match (header.command, header.protocol, header.addresses) {
        (Command::Local, ..) => Ok(None),
        (Command::Proxy, Protocol::Stream, Addresses::IPv4(addresses)) => Ok(Some(
            (addresses.source_address, addresses.source_port).into(),
        )),
        (Command::Proxy, Protocol::Stream, Addresses::IPv6(addresses)) => Ok(Some(
            (addresses.source_address, addresses.source_port).into(),
        )),
        _ => Err(invalid("the PROXY header has no TCP source address")),
    }
}

fn invalid(reason: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIGNATURE: &[u8; 12] = b"\r\n\r\n\0\r\nQUIT\n";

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
