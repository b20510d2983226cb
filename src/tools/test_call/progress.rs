//! Turns the SIP messages and the audio that a test call receives into lines of output.

use std::time::Instant;

use callring_proto::sip::{HeaderName, Message, Method};

use crate::tools::capture::Direction;
use crate::tools::rtp_ua::{Caller, RemoteMedia};
use crate::tools::tones::AudioClass;

/// What has been reported so far.
#[derive(Default)]
pub(super) struct CallProgress {
    /// The number of captured SIP messages that have been examined.
    packets: usize,
    media: Option<RemoteMedia>,
    /// When the remote media last changed. It is `None` once audio has arrived after that change.
    silent_since: Option<Instant>,
}

impl CallProgress {
    /// Returns a line for each event since the previous call.
    pub(super) fn poll(&mut self, caller: &Caller) -> Vec<String> {
        let mut lines = Vec::new();
        let media = caller.remote();
        for packet in caller.phone().packets_from(self.packets) {
            self.packets += 1;
            if packet.direction == Direction::Received
                && let Ok(message) = Message::parse(packet.bytes)
                && *message.method() != Method::Ack
            {
                lines.push(format!("{} from {}", summary(&message), packet.remote));
            }
        }

        let has_changed = self.media != media;
        self.media = media;
        let Some(media) = media else { return lines };
        if has_changed {
            let note = if media.accepts_audio {
                ""
            } else {
                ", which does not accept audio"
            };
            lines.push(format!(
                "media: {} at {}{note}",
                media.codec.name, media.address
            ));
            self.silent_since = Some(Instant::now());
        }

        if let Some(since) = self.silent_since
            && caller.hears(since, AudioClass::is_audible) > 0
        {
            self.silent_since = None;
            lines.push(format!("audio from {}", media.address));
        }
        lines
    }
}

/// Returns the method, or the status and reason phrase, followed by any Reason and Warning.
pub(super) fn summary(message: &Message) -> String {
    let mut text = match message.status() {
        Some(status) => format!("{status} {}", message.reason()),
        None => message.method().to_string(),
    };
    for name in [HeaderName::Reason, HeaderName::Warning] {
        text.extend(message.header(name).map(|value| format!(" ({value})")));
    }
    text.replace(char::is_control, " ")
}
