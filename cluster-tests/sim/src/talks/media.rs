//! What a phone says of its own media and was told of the other's: offers and answers, RFC 3264.
//! A description is known by the port in it. It knows no messages.

use bytes::Bytes;
use callring_proto::sip::dialog::origin::version;

/// One side of a conversation.
#[derive(Debug)]
pub(super) struct Media {
    /// The phone's name, in the `o=` line.
    name: String,
    /// Port of the first description; the next ones have the next ports.
    base: u16,
    /// How many it has made.
    made: u16,
    /// The port that it is to be reached at.
    pub(super) says: u16,
    /// The other one's, as it was told last; 0 before that.
    pub(super) told: u16,
    /// Version and port of the last description heard.
    heard: Option<(u64, u16)>,
    /// An offer of its own has no answer yet: its port.
    offered: Option<u16>,
}

impl Media {
    pub(super) fn new(name: &str, base: u16) -> Self {
        Self {
            name: name.to_owned(),
            base,
            made: 0,
            says: 0,
            told: 0,
            heard: None,
            offered: None,
        }
    }

    /// Whether an offer of its own waits for its answer.
    pub(super) fn is_waiting(&self) -> bool {
        self.offered.is_some()
    }

    /// Whether both sides have been described.
    pub(super) fn is_agreed(&self) -> bool {
        self.is_described() && self.offered.is_none()
    }

    /// The same, whatever is being asked now.
    pub(super) fn is_described(&self) -> bool {
        self.says != 0 && self.told != 0
    }

    /// A new description, as an offer.
    pub(super) fn offer(&mut self) -> Bytes {
        let port = self.next();
        self.offered = Some(port);
        self.write(port)
    }

    /// Takes the other one's offer; the answer. `anew`: with a description of its own that is new.
    pub(super) fn answer(&mut self, offer: &[u8], anew: bool) -> Result<Bytes, String> {
        self.hear(offer)?;
        if anew || self.says == 0 {
            self.says = self.next();
        }
        Ok(self.write(self.says))
    }

    /// Its offer was answered so.
    pub(super) fn answered(&mut self, answer: &[u8]) -> Result<(), String> {
        if let Some(port) = self.offered.take() {
            self.says = port;
            self.hear(answer)?;
        }
        Ok(())
    }

    /// Its offer was refused: what was, stays.
    pub(super) fn refused(&mut self) {
        self.offered = None;
    }

    fn hear(&mut self, description: &[u8]) -> Result<(), String> {
        let text = String::from_utf8_lossy(description).into_owned();
        let port = text.split("m=audio ").nth(1).and_then(|rest| {
            let number = rest.split(' ').next()?;
            number.parse().ok()
        });
        let port = port.ok_or_else(|| format!("no description: {text:?}"))?;
        let version = version(description).ok_or("a description without an origin")?;
        // RFC 3264 8: a phone that finds the version it knows looks no further.
        let known = self.heard.is_some_and(|(last, _)| last == version);
        if known && self.heard != Some((version, port)) {
            return Err(format!("another description of the same version: {text:?}"));
        }
        (self.heard, self.told) = (Some((version, port)), port);
        Ok(())
    }

    fn next(&mut self) -> u16 {
        self.made += 1;
        self.base + self.made
    }

    fn write(&self, port: u16) -> Bytes {
        let (name, version) = (&self.name, port - self.base);
        let text = format!(
            "v=0\r\no={name} 1 {version} IN IP4 192.0.2.9\r\ns=-\r\nc=IN IP4 192.0.2.9\r\nt=0 0\r\n\
             m=audio {port} RTP/AVP 0\r\n"
        );
        text.into()
    }
}
