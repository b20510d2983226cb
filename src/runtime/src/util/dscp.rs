//! Differentiated services code points (RFC 2474), and how a socket gets one.

use std::io;
use std::os::fd::AsFd;
use std::str::FromStr;

use socket2::SockRef;

/// A differentiated services code point: the priority that routers read from an IP header.
///
/// Parse one from a number (0 to 63) or a name: `cs0` to `cs7`, `af11` to `af43`, `ef`, `va`, `le`
/// or `be`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Dscp(u8);

impl Dscp {
    /// Returns the code point with this number, if it is at most 63.
    #[must_use]
    pub const fn new(number: u8) -> Option<Self> {
        if number < 64 {
            Some(Self(number))
        } else {
            None
        }
    }

    /// The TOS octet of IPv4 or the traffic class of IPv6, with both ECN bits clear.
    #[must_use]
    pub const fn tos(self) -> u8 {
        self.0 << 2
    }

    /// Marks all packets that `socket` sends. The connections of a listener inherit the mark.
    pub(crate) fn mark(self, socket: &impl AsFd) -> io::Result<()> {
        let socket = SockRef::from(socket);
        match socket.local_addr()?.is_ipv6() {
            true => socket.set_tclass_v6(self.tos().into()),
            false => socket.set_tos_v4(self.tos().into()),
        }
    }
}

impl FromStr for Dscp {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let number = match *text.to_ascii_lowercase().as_bytes() {
            [b'b', b'e'] => Some(0),
            [b'l', b'e'] => Some(1),  // RFC 8622
            [b'v', b'a'] => Some(44), // RFC 5865
            [b'e', b'f'] => Some(46), // RFC 3246
            [b'c', b's', class @ b'0'..=b'7'] => Some((class - b'0') * 8),
            [b'a', b'f', class @ b'1'..=b'4', drop @ b'1'..=b'3'] => {
                Some((class - b'0') * 8 + (drop - b'0') * 2) // RFC 2597
            }
            _ => text.parse().ok(),
        };

        number.and_then(Self::new).ok_or_else(|| match number {
            Some(tos) if tos.is_multiple_of(4) => format!(
                "{tos} is out of range: 0 to 63; if it is a TOS octet, its DSCP is {}",
                tos / 4
            ),
            _ => format!(
                "invalid value \"{}\"; expected a DSCP from 0 to 63, or a name such as \"ef\", \
                 \"cs3\" or \"af41\"",
                text.escape_debug()
            ),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_numbers_give_the_standard_tos_octet() {
        let tos = |text: &str| text.parse().map(Dscp::tos);
        for (text, octet) in [("EF", 0xb8), ("cs3", 0x60), ("af41", 0x88), ("af13", 0x38)] {
            assert_eq!(tos(text), Ok(octet), "{text}");
        }
        assert_eq!((tos("0"), tos("63")), (Ok(0), Ok(0xfc)));
        for text in ["", "cs8", "af44", "af51", "65", "256", "-1"] {
            assert!(tos(text).is_err(), "{text}");
        }
        assert!(tos("184").unwrap_err().ends_with("its DSCP is 46"));
    }
}
