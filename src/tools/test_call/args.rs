//! The arguments of `callring test-call`.

use std::path::PathBuf;
use std::time::Duration;

use crate::sdp::Codec;
use crate::tools::rtp_ua::DTMF_DIGITS;

/// The longest call. Its audio is kept in memory.
pub(super) const DURATION_MAX: Duration = Duration::from_secs(3_600);

/// The arguments of `callring test-call`.
#[derive(Clone, Debug, clap::Args)]
pub struct TestCallArgs {
    /// SIP URI to call, such as sip:menu@example.com; add ;transport=tcp for TCP
    pub(super) uri: String,
    /// Send DTMF digits this long after the answer, such as 2.5:123#; may be repeated
    #[arg(long, value_name = "SECONDS:DIGITS", value_parser = timed_digits)]
    pub(super) digits: Vec<Timed>,
    /// Send a WAV or MP3 file this long after the answer; may be repeated
    #[arg(long, value_name = "SECONDS:FILE", value_parser = timed)]
    pub(super) play: Vec<Timed>,
    /// Save the received audio as a WAV file, even if the call fails
    #[arg(long, value_name = "FILE")]
    pub(super) record: Option<PathBuf>,
    /// Hang up this long after the answer [default: 5 s after the last digit or file]
    #[arg(long, value_name = "SECONDS", value_parser = seconds)]
    pub(super) duration: Option<Duration>,
    /// Fail unless the callee hangs up within --duration, or 60 s after the last digit or file
    #[arg(long)]
    pub(super) expect_hangup: bool,
    /// How long to wait for the answer
    #[arg(long, value_name = "SECONDS", default_value_t = 30)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=300))]
    pub(super) timeout: u64,
    /// Do not fail if the callee sends only silence or no RTP
    #[arg(long)]
    pub(super) allow_silence: bool,
    /// Fail if no RTP arrives for longer than this after the answer
    #[arg(long, value_name = "MS")]
    #[arg(value_parser = clap::value_parser!(u64).range(100..))]
    pub(super) max_gap: Option<u64>,
    /// Codecs to offer, in order of preference
    #[arg(
        long,
        value_name = "LIST",
        value_delimiter = ',',
        default_value = "pcmu,pcma"
    )]
    #[arg(value_parser = codec)]
    pub(super) codecs: Vec<Codec>,
    /// Outbound proxy, as a SIP URI or a host with an optional port
    #[arg(long, value_name = "URI")]
    pub(super) proxy: Option<String>,
    /// From URI [default: --user, or test-call, at the host of the called URI]
    #[arg(long, value_name = "URI")]
    pub(super) from: Option<String>,
    /// User name for digest authentication
    #[arg(long, value_name = "NAME")]
    pub(super) user: Option<String>,
    /// File with the password; or set CALLRING_SIP_PASSWORD to the password itself
    #[arg(long, value_name = "FILE", requires = "user")]
    pub(super) password_file: Option<PathBuf>,
}

/// Digits or a path, with a time after the answer.
#[derive(Clone, Debug)]
pub(super) struct Timed {
    pub(super) at: Duration,
    pub(super) value: String,
}

fn seconds(text: &str) -> Result<Duration, String> {
    text.parse()
        .ok()
        .and_then(|number| Duration::try_from_secs_f64(number).ok())
        .filter(|time| *time <= DURATION_MAX)
        .ok_or_else(|| format!("expected 0 to {} seconds", DURATION_MAX.as_secs()))
}

fn timed(text: &str) -> Result<Timed, String> {
    let parts = text.split_once(':').filter(|(_, value)| !value.is_empty());
    let (at, value) = parts.ok_or("expected a time in seconds, a colon and what to send")?;
    Ok(Timed {
        at: seconds(at)?,
        value: value.to_owned(),
    })
}

fn timed_digits(text: &str) -> Result<Timed, String> {
    let digits = timed(text)?;
    match digits
        .value
        .chars()
        .find(|digit| !DTMF_DIGITS.contains(*digit))
    {
        Some(other) => Err(format!("{other:?} is not one of {DTMF_DIGITS}")),
        None => Ok(digits),
    }
}

fn codec(text: &str) -> Result<Codec, &'static str> {
    [Codec::PCMU, Codec::PCMA]
        .into_iter()
        .find(|codec| codec.name.eq_ignore_ascii_case(text))
        .ok_or("expected pcmu or pcma")
}
