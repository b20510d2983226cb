//! Measures the silence at the end of a recording, by reading what the engine appends to the
//! recording's pcap file.
//!
//! Each measurement reads only the packets since the previous one. If none of them has sound, the
//! silence grows by the time that has passed on this node, so it also grows while no packet
//! arrives.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, BufReader, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use callring_runtime::util::locked;
use callring_webhooks::audio::pcap::{PcapReader, Selection};
use callring_webhooks::audio::pcm::RATE;

/// A packet is sound if its mean amplitude is above this, which is about -42 dBFS.
const THRESHOLD: usize = 256;
/// A recording that is not measured for this long is forgotten, and read from its start if needed.
const IDLE_MAX: Duration = Duration::from_mins(2);

/// The state of each recording after its latest measurement. A member that takes a call over starts
/// without this state. Its first measurement uses only the packets in the file, so it misses the
/// time since the last packet.
#[derive(Clone, Default)]
pub(crate) struct SilenceDetector(Arc<Mutex<HashMap<(PathBuf, Selection), Measurement>>>);

#[derive(Clone, Copy)]
struct Measurement {
    at: Instant,
    /// The number of bytes that were read.
    offset: u64,
    silence: Duration,
}

impl SilenceDetector {
    /// Forgets a finished recording, because the next one may have the same path.
    pub(crate) fn forget(&self, pcap: &Path) {
        locked(&self.0).retain(|(path, _), _| path != pcap);
    }

    /// Returns how long all `sources` have been silent. It blocks while it reads.
    pub(crate) fn measure(
        &self,
        pcap: &Path,
        sources: &Selection,
        now: Instant,
    ) -> io::Result<Duration> {
        let key = (pcap.to_owned(), sources.clone());
        let previous = locked(&self.0).get(&key).copied();

        let mut reader = PcapReader::new(BufReader::new(File::open(pcap)?))?;
        if let Some(previous) = previous {
            reader.offset = reader.file.seek(SeekFrom::Start(previous.offset))?;
        }

        // These times are of the engine's clock, so only their difference is used.
        let mut silent_since = None;
        let mut latest = 0;
        let mut has_sound = false;
        while let Some(packet) = reader.next_from(sources)? {
            let total: usize = packet
                .samples
                .iter()
                .map(|sample| usize::from(sample.unsigned_abs()))
                .sum();
            let is_sound = total > THRESHOLD * packet.samples.len();

            has_sound |= is_sound;
            latest = packet.time;
            if is_sound || silent_since.is_none() {
                silent_since = Some(latest);
            }
        }

        let silent_samples = silent_since.map_or(0, |since| latest.saturating_sub(since).max(0));
        let silence = match previous {
            Some(previous) if !has_sound => previous.silence + (now - previous.at),
            _ => Duration::from_millis(silent_samples.unsigned_abs() / u64::from(RATE / 1_000)),
        };

        let mut recordings = locked(&self.0);
        recordings.retain(|_, measurement| now - measurement.at < IDLE_MAX);
        recordings.insert(
            key,
            Measurement {
                at: now,
                offset: reader.offset,
                silence,
            },
        );
        Ok(silence)
    }
}

#[cfg(test)]
mod tests {
    use callring_webhooks::audio::pcap::test_record;

    use super::*;

    #[test]
    fn silence_counts_from_the_last_sound_also_without_packets() {
        let path = std::env::temp_dir().join(format!("callring-silence-{}", std::process::id()));
        let (detector, start) = (SilenceDetector::default(), Instant::now());
        let packet = |ms: u32, port, sample| test_record(ms * 1_000, port, 0, 0, sample);
        let (loud, quiet, mut pcap) = (0x80, 0xf8, vec![0; 24]);
        let mut measure = |detector: &SilenceDetector, ms, added: &[u8]| {
            pcap.extend(added);
            std::fs::write(&path, &pcap).unwrap();
            let now = start + Duration::from_millis(ms);
            let silence =
                detector.measure(&path, &Selection::of_sources(vec![([0; 4], 1).into()]), now);
            silence.unwrap().as_millis()
        };
        let first = [
            packet(0, 1, quiet),
            packet(50, 1, loud),
            packet(250, 1, quiet),
        ];
        assert_eq!(measure(&detector, 0, &first.concat()), 200);
        assert_eq!(measure(&detector, 100, &[]), 300);
        assert_eq!(measure(&detector, 200, &packet(400, 2, loud)), 400);
        // A record that the engine has written in part is read later.
        let last = [packet(600, 1, loud), packet(640, 1, quiet)].concat();
        assert_eq!(measure(&detector, 300, &last[..30]), 500);
        assert_eq!(measure(&detector, 400, &last[30..]), 40);
        assert_eq!(measure(&SilenceDetector::default(), 900, &[]), 40);
        detector.forget(&path);
        assert_eq!(measure(&detector, 900, &[]), 40);
        std::fs::remove_file(path).unwrap();
    }
}
