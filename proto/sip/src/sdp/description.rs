//! SDP as editable lines, grouped by stream. Lines that are not edited are kept as they are.
//!
//! This form is for SDP that callring relays and does not need to understand. Besides access to
//! single lines, it matches the streams of one description with those of another, its *layout*,
//! such as an answer with its offer. That restores the order and number of streams that RFC 3264
//! requires when a UA has omitted some.

use std::fmt;

use super::Direction;

/// The maximum number of streams that are matched with each other, which takes quadratic time.
pub const STREAMS_MAX: usize = 32;

/// The direction attributes (RFC 8866 6.7).
pub const DIRECTIONS: [&str; 4] = ["a=sendrecv", "a=sendonly", "a=recvonly", "a=inactive"];

/// Returns the attribute for a side that sends and receives as given.
#[must_use]
pub const fn direction(sends: bool, receives: bool) -> &'static str {
    match (sends, receives) {
        (true, true) => DIRECTIONS[0],
        (true, false) => DIRECTIONS[1],
        (false, true) => DIRECTIONS[2],
        (false, false) => DIRECTIONS[3],
    }
}

/// One media section.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stream {
    /// The media type, such as `audio`.
    pub kind: String,
    /// The port, as written.
    pub port: String,
    /// The transport protocol, such as `RTP/AVP`.
    pub protocol: String,
    /// The payload types or other formats.
    pub formats: Vec<String>,
    /// The lines after the `m=` line.
    pub lines: Vec<String>,
}

impl Stream {
    fn parse(media_line: &str) -> Self {
        let mut words = media_line.split_whitespace().map(str::to_owned);
        let mut next = || words.next().unwrap_or_default();
        Self {
            kind: next(),
            port: next(),
            protocol: next(),
            formats: words.collect(),
            lines: Vec::new(),
        }
    }

    /// Returns whether the port is not 0.
    #[must_use]
    pub fn is_enabled(&self) -> bool {
        self.port != "0"
    }

    /// Returns whether the protocol is a profile of RTP.
    #[must_use]
    pub fn is_rtp(&self) -> bool {
        self.protocol.contains("RTP/")
    }

    /// Returns the rest of the first line that starts with `prefix`.
    #[must_use]
    pub fn value(&self, prefix: &str) -> Option<&str> {
        self.lines.iter().find_map(|line| line.strip_prefix(prefix))
    }

    /// Returns the media identification (RFC 5888).
    #[must_use]
    pub fn mid(&self) -> Option<&str> {
        self.value("a=mid:")
    }

    /// Replaces or removes the media identification.
    pub fn set_mid(&mut self, mid: Option<&str>) {
        self.lines.retain(|line| !line.starts_with("a=mid:"));
        self.lines.extend(mid.map(|mid| format!("a=mid:{mid}")));
    }

    /// Returns this stream with port 0 and without attributes (RFC 3264 6, 8.2).
    #[must_use]
    pub fn disabled(&self) -> Self {
        Self {
            kind: self.kind.clone(),
            port: "0".to_owned(),
            protocol: self.protocol.clone(),
            formats: self.formats.iter().take(1).cloned().collect(),
            lines: vec!["c=IN IP4 0.0.0.0".to_owned()],
        }
    }
}

/// The streams that [`Description::positions`] pairs in one pass.
#[derive(Clone, Copy)]
enum PairingRule {
    /// The same media type at the same index, unless there are fewer streams than in the layout.
    KindAndIndex,
    /// The same media type and protocol as an enabled stream of the layout.
    EnabledKindAndProtocol,
    /// The same media type as an enabled stream of the layout.
    EnabledKind,
    /// The same media type.
    Kind,
    /// The same index. The media type changes, as it does for T.38.
    Index,
}

impl PairingRule {
    /// All rules, from the strictest to the loosest.
    const ALL: [Self; 5] = [
        Self::KindAndIndex,
        Self::EnabledKindAndProtocol,
        Self::EnabledKind,
        Self::Kind,
        Self::Index,
    ];
}

/// A session description. Any text parses. The external media engine, to which the SDP is passed,
/// rejects what is not SDP.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Description {
    /// The lines before the first stream.
    pub session: Vec<String>,
    /// The media sections.
    pub streams: Vec<Stream>,
}

impl Description {
    /// Splits SDP into its lines and streams.
    #[must_use]
    pub fn parse(sdp: impl AsRef<[u8]>) -> Self {
        let mut parsed = Self::default();
        let text = String::from_utf8_lossy(sdp.as_ref());
        // A media engine also ends a line at a single carriage return.
        for line in text.split(['\r', '\n']).filter(|line| !line.is_empty()) {
            match (line.strip_prefix("m="), parsed.streams.last_mut()) {
                (Some(media), _) => parsed.streams.push(Stream::parse(media)),
                (None, Some(stream)) => stream.lines.push(line.trim_end().to_owned()),
                (None, None) => parsed.session.push(line.to_owned()),
            }
        }
        parsed
    }

    /// Returns the streams whose port is not 0.
    pub fn enabled(&self) -> impl Iterator<Item = &Stream> {
        self.streams.iter().filter(|stream| stream.is_enabled())
    }

    /// Returns whether the stream has or inherits a line that starts with `prefix`.
    #[must_use]
    pub fn has(&self, stream: &Stream, prefix: &str) -> bool {
        stream
            .lines
            .iter()
            .chain(&self.session)
            .any(|line| line.starts_with(prefix))
    }

    /// Returns the stream's direction, from the view of the side that wrote
    /// this SDP.
    #[must_use]
    pub fn direction_of(&self, stream: &Stream) -> Direction {
        let attribute = stream
            .lines
            .iter()
            .chain(&self.session)
            .map(|line| line.trim_end())
            .find(|line| DIRECTIONS.contains(line));

        let sends = matches!(attribute, None | Some("a=sendrecv" | "a=sendonly"));
        let receives = matches!(attribute, None | Some("a=sendrecv" | "a=recvonly"));
        Direction::of(sends, receives)
    }

    /// Returns for each stream of `layout` the index of the corresponding stream here. RFC 3264
    /// requires equal positions, but many UAs omit the streams that they do not support.
    #[must_use]
    pub fn positions(&self, layout: &Self) -> Vec<Option<usize>> {
        let own = &self.streams;
        let wanted = &layout.streams;
        if own.len().max(wanted.len()) > STREAMS_MAX {
            return (0..wanted.len())
                .map(|index| (index < own.len()).then_some(index))
                .collect();
        }

        let has_all_streams = own.len() >= wanted.len();
        let mut positions = vec![None; wanted.len()];
        let mut unpaired = Vec::from_iter(own.iter().enumerate());

        // Each rule pairs the streams that the earlier ones have left.
        for rule in PairingRule::ALL {
            for (counterpart_index, (counterpart, position)) in
                wanted.iter().zip(&mut positions).enumerate()
            {
                if position.is_some() {
                    continue;
                }

                let found = unpaired.iter().position(|(index, stream)| {
                    let same_kind = stream.kind == counterpart.kind;
                    let same_index = *index == counterpart_index;
                    match rule {
                        PairingRule::KindAndIndex => same_kind && same_index && has_all_streams,
                        PairingRule::EnabledKindAndProtocol => {
                            same_kind
                                && stream.protocol == counterpart.protocol
                                && counterpart.is_enabled()
                        }
                        PairingRule::EnabledKind => same_kind && counterpart.is_enabled(),
                        PairingRule::Kind => same_kind,
                        PairingRule::Index => same_index,
                    }
                });
                if let Some(found) = found {
                    let (index, _) = unpaired.remove(found);
                    *position = Some(index);
                }
            }
        }
        positions
    }

    /// Returns the streams in the order of `layout`, with the missing ones added as disabled.
    /// Streams that `layout` lacks come last.
    #[must_use]
    pub fn arranged_like(&self, layout: &Self) -> Self {
        let mut rest: Vec<_> = self.streams.iter().cloned().map(Some).collect();
        let mut streams = Vec::with_capacity(layout.streams.len());
        for (position, counterpart) in self.positions(layout).into_iter().zip(&layout.streams) {
            let stream = position.and_then(|index| rest.get_mut(index)?.take());
            streams.push(stream.unwrap_or_else(|| counterpart.disabled()));
        }
        streams.extend(rest.into_iter().flatten());

        Self {
            session: self.session.clone(),
            streams,
        }
    }
}

impl fmt::Display for Description {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for line in &self.session {
            write!(f, "{line}\r\n")?;
        }

        for stream in &self.streams {
            let formats = stream.formats.join(" ");
            write!(
                f,
                "m={} {} {} {formats}\r\n",
                stream.kind, stream.port, stream.protocol
            )?;
            for line in &stream.lines {
                write!(f, "{line}\r\n")?;
            }
        }
        Ok(())
    }
}
