//! SDP as editable lines, grouped by stream. Lines that are not edited are kept as they are.

use std::fmt;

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

/// Decides whether two streams correspond. The flag is whether they have the same index.
type Rule<'a> = &'a dyn Fn(&Stream, &Stream, bool) -> bool;

/// A session description. Any text parses; the media engine rejects what is not SDP.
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
        // An engine also ends a line at a single carriage return.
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
        self.streams.iter().filter(|one| one.is_enabled())
    }

    /// Returns whether the stream has or inherits a line that starts with `prefix`.
    #[must_use]
    pub fn has(&self, stream: &Stream, prefix: &str) -> bool {
        let mut lines = stream.lines.iter().chain(&self.session);
        lines.any(|line| line.starts_with(prefix))
    }

    /// Returns whether the author of this SDP sends and whether it receives on the stream.
    #[must_use]
    pub fn flows(&self, stream: &Stream) -> (bool, bool) {
        let mut lines = stream.lines.iter().chain(&self.session);
        let at = lines.find_map(|line| DIRECTIONS.iter().position(|one| *one == line.trim_end()));
        (
            matches!(at, None | Some(0 | 1)),
            matches!(at, None | Some(0 | 2)),
        )
    }

    /// Returns for each stream of `layout` the index of the corresponding stream here. RFC 3264
    /// requires equal positions, but many UAs omit the streams that they do not support.
    #[must_use]
    pub fn positions(&self, layout: &Self) -> Vec<Option<usize>> {
        let (own, wanted) = (&self.streams, &layout.streams);
        let same_index = |at| (at < own.len()).then_some(at);
        if own.len().max(wanted.len()) > STREAMS_MAX {
            return (0..wanted.len()).map(same_index).collect();
        }
        let same_kind = |one: &Stream, other: &Stream| one.kind == other.kind;
        let rules: [Rule<'_>; 5] = [
            &|one, slot, is_same| same_kind(one, slot) && is_same && own.len() >= wanted.len(),
            &|one, slot, _| {
                same_kind(one, slot) && one.protocol == slot.protocol && slot.is_enabled()
            },
            &|one, slot, _| same_kind(one, slot) && slot.is_enabled(),
            &|one, slot, _| same_kind(one, slot),
            &|_, _, is_same| is_same, // The media type changes, as it does for T.38.
        ];
        let (mut found, mut free) = (
            vec![None; wanted.len()],
            Vec::from_iter(own.iter().enumerate()),
        );
        for rule in rules {
            for (index, (slot, position)) in wanted.iter().zip(&mut found).enumerate() {
                let fits = |(at, one): &mut (usize, &Stream)| rule(one, slot, *at == index);
                *position = position.or_else(|| Some(free.extract_if(.., fits).next()?.0));
            }
        }
        found
    }

    /// Returns the streams in the order of `layout`, with the missing ones added as disabled.
    /// Streams that `layout` lacks come last.
    #[must_use]
    pub fn arranged_like(&self, layout: &Self) -> Self {
        let mut rest: Vec<_> = self.streams.iter().cloned().map(Some).collect();
        let slots = self.positions(layout).into_iter().zip(&layout.streams);
        let mut streams: Vec<_> = slots
            .map(|(at, slot)| {
                at.and_then(|at| rest.get_mut(at)?.take())
                    .unwrap_or_else(|| slot.disabled())
            })
            .collect();
        streams.extend(rest.into_iter().flatten());
        let session = self.session.clone();
        Self { session, streams }
    }
}

impl fmt::Display for Description {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for line in &self.session {
            write!(f, "{line}\r\n")?;
        }
        for one in &self.streams {
            let formats = one.formats.join(" ");
            write!(
                f,
                "m={} {} {} {formats}\r\n",
                one.kind, one.port, one.protocol
            )?;
            for line in &one.lines {
                write!(f, "{line}\r\n")?;
            }
        }
        Ok(())
    }
}
