//! Parses as much of a peer's SDP as an answer needs, in linear time (RFC 8866 5, 6).
//!
//! Values that may be copied into an answer never contain line breaks.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::codec::static_rtpmap;
use super::{Direction, SdpError};

/// A parsed SDP body.
pub(super) struct SessionDescription<'a> {
    /// The user name and session ID from `o=`, which are constant for a session.
    pub(super) origin: &'a str,
    /// The session-level lines.
    session_lines: Vec<&'a str>,
    /// The media sections, in order.
    pub(super) sections: Vec<MediaSection<'a>>,
}

/// One `m=` line and its attributes.
pub(super) struct MediaSection<'a> {
    pub(super) kind: &'a str,
    pub(super) port: u16,
    pub(super) protocol: &'a str,
    pub(super) formats: &'a str,
    lines: Vec<&'a str>,
}

impl<'a> SessionDescription<'a> {
    pub(super) fn parse(bytes: &'a [u8]) -> Result<Self, SdpError> {
        // Ignore lines that are not UTF-8, since session names use any character set. An `m=` line
        // cannot be ignored, because the answer must mirror it.
        let mut lines = bytes
            .split(|byte| *byte == b'\n')
            .map(|line| match std::str::from_utf8(line) {
                Ok(text) => text.trim_end(),
                Err(_) if line.starts_with(b"m=") => "m=",
                Err(_) => "",
            })
            .enumerate();
        if lines.next().is_none_or(|(_, first)| first != "v=0") {
            return Err(SdpError::NotSdp);
        }

        let mut description = Self {
            origin: "",
            session_lines: Vec::new(),
            sections: Vec::new(),
        };
        for (index, line) in lines {
            if let Some(media) = line.strip_prefix("m=") {
                let line_number = index.saturating_add(1);
                let section = MediaSection::parse(media).ok_or(SdpError::BadStream(line_number))?;
                description.sections.push(section);
            } else if let Some(section) = description.sections.last_mut() {
                section.lines.push(line);
            } else {
                description.session_lines.push(line);
            }
        }

        if let Some(origin) = value(&description.session_lines, "o=") {
            let id_end = origin.match_indices(' ').nth(1);
            let id_end = id_end.map_or(origin.len(), |(offset, _)| offset);
            description.origin = origin.get(..id_end).unwrap_or_default();
        }
        Ok(description)
    }

    /// The `t=` value, which the answer must repeat (RFC 3264 6).
    pub(super) fn time(&self) -> &'a str {
        let is_plain = |time: &&str| {
            !time.is_empty()
                && time
                    .bytes()
                    .all(|byte| byte.is_ascii_digit() || byte == b' ')
        };
        value(&self.session_lines, "t=")
            .filter(is_plain)
            .unwrap_or("0 0")
    }

    /// The connection address of a stream, or `None` if it is missing or a host name.
    pub(super) fn address(&self, section: &MediaSection<'_>) -> Option<IpAddr> {
        let connection = value(&section.lines, "c=").or_else(|| value(&self.session_lines, "c="));
        let address = connection?.split(' ').nth(2)?;
        address.split('/').next()?.parse().ok()
    }

    /// The peer's direction for a stream.
    pub(super) fn direction(&self, section: &MediaSection<'_>) -> Direction {
        let attribute = |lines: &[&str]| {
            lines.iter().find_map(|line| match *line {
                "a=sendrecv" => Some(Direction::SendRecv),
                "a=sendonly" => Some(Direction::SendOnly),
                "a=recvonly" => Some(Direction::RecvOnly),
                "a=inactive" => Some(Direction::Inactive),
                _ => None,
            })
        };
        attribute(&section.lines)
            .or_else(|| attribute(&self.session_lines))
            .unwrap_or_default()
    }
}

/// The rest of the first line that starts with `name`.
fn value<'a>(lines: &[&'a str], name: &str) -> Option<&'a str> {
    lines.iter().find_map(|line| line.strip_prefix(name))
}

/// Whether `text` is non-empty, printable ASCII, and so safe to copy into an answer.
fn is_printable(text: &str) -> bool {
    !text.is_empty()
        && text
            .bytes()
            .all(|byte| byte.is_ascii_graphic() || byte == b' ')
}

impl<'a> MediaSection<'a> {
    fn parse(media: &'a str) -> Option<Self> {
        let mut words = media.splitn(4, ' ');
        let kind = words.next()?;
        let port = words.next()?.split('/').next()?.parse().ok()?;
        let protocol = words.next()?;
        let formats = words.next()?.trim();
        if ![kind, protocol, formats].into_iter().all(is_printable) {
            return None;
        }

        Some(Self {
            kind,
            port,
            protocol,
            formats,
            lines: Vec::new(),
        })
    }

    /// Whether this is an enabled, unencrypted audio stream.
    pub(super) fn is_usable_audio(&self) -> bool {
        let is_unencrypted = matches!(self.protocol, "RTP/AVP" | "RTP/AVPF");
        self.kind == "audio" && is_unencrypted && self.port != 0
    }

    /// The payload types in order, each with its rtpmap value such as `PCMU/8000`, or an empty
    /// string if unknown.
    pub(super) fn formats(&self) -> impl Iterator<Item = (u8, &'a str)> {
        let maps: BTreeMap<u8, &str> = self
            .lines
            .iter()
            .filter_map(|line| {
                let (payload, map) = line.strip_prefix("a=rtpmap:")?.split_once(' ')?;
                let map = map.trim();
                let payload: u8 = payload.parse().ok()?;
                (is_printable(map) && !map.contains(' ')).then_some((payload, map))
            })
            .collect();

        let payloads = self
            .formats
            .split(' ')
            .filter_map(|format| format.parse().ok());
        payloads.map(move |payload| {
            let map = maps.get(&payload).copied();
            (payload, map.unwrap_or_else(|| static_rtpmap(payload)))
        })
    }
}
