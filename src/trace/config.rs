//! The `[trace]` table: which calls are traced, the buffer sizes, and the HEP and OTLP exports.

use std::path::PathBuf;

use callring_proto::io::TraceRules;
use callring_runtime::config_reader::address::host_port;
use callring_runtime::config_reader::{Section, Sourced, Validator};
use callring_runtime::http::Url;
use callring_runtime::pki;

use super::hep::HepPassword;

/// The default size of the buffer for traced calls, in MiB.
const MESSAGES_MB: u64 = 16;
/// The default size of the buffer that records how all other calls ended, in MiB.
const ENDS_MB: u64 = 2;
/// The default capture agent id in HEP packets.
const HEP_AGENT_ID: u64 = 2_001;
const BUDGET_MB_MAX: u64 = 4_096;
/// The maximum number of traced numbers. Each is compared with every message.
const NUMBERS_MAX: usize = 64;
/// The size limit of the HEP password, which every packet carries.
const PASSWORD_BYTES_MAX: usize = 256;

/// `[trace]`, validated.
#[derive(Clone, Debug)]
pub struct TraceConfig {
    /// The rules that select the traced calls.
    pub rules: TraceRules,
    /// The buffer sizes in bytes: for traced calls, and for the ends and takeovers of all other
    /// calls.
    pub budgets: [usize; 2],
    /// The `host:port` of a HEP collector, and our capture agent id.
    pub hep: Option<(String, u32)>,
    /// A file with the collector's password.
    pub hep_password_file: Option<PathBuf>,
    /// Where OTLP spans are posted.
    pub otlp: Option<Url>,
}

impl TraceConfig {
    /// Reads the HEP password, if there is one.
    pub(crate) fn read_hep_password(&self) -> Result<Option<HepPassword>, String> {
        let Some(path) = &self.hep_password_file else {
            return Ok(None);
        };

        let text = pki::secret(path).map_err(|error| error.to_string())?;
        let password = text.trim();
        if password.contains('\n') || !(1..=PASSWORD_BYTES_MAX).contains(&password.len()) {
            return Err(format!(
                "{}: expected one line with a password of 1 to {PASSWORD_BYTES_MAX} bytes",
                path.display()
            ));
        }

        Ok(Some(HepPassword(password.into())))
    }
}

/// `[trace]` as written.
#[derive(Clone, Debug, Default)]
pub(crate) struct RawTrace {
    peers: Vec<Sourced<String>>,
    numbers: Vec<Sourced<String>>,
    one_in: Option<Sourced<u64>>,
    messages_mb: Option<Sourced<u64>>,
    ends_mb: Option<Sourced<u64>>,
    hep: Option<Sourced<String>>,
    hep_id: Option<Sourced<u64>>,
    hep_password_file: Option<Sourced<String>>,
    otlp: Option<Sourced<String>>,
}

impl RawTrace {
    pub(crate) fn read(mut trace: Section<'_, '_>) -> Self {
        let is_set = |given: &Sourced<String>| !given.value.is_empty();
        let raw = Self {
            peers: trace.strings("peers"),
            numbers: trace.strings("numbers"),
            one_in: trace.number("one_in"),
            messages_mb: trace.number("messages_mb"),
            ends_mb: trace.number("ends_mb"),
            hep: trace.string("hep").filter(is_set),
            hep_id: trace.number("hep_id"),
            hep_password_file: trace.string("hep_password_file").filter(is_set),
            otlp: trace.string("otlp").filter(is_set),
        };

        trace.finish();
        raw
    }

    /// Validates the table. `peers` are the names of all peers.
    ///
    /// The arguments of `check.number` are the given value, its minimum, its maximum and its
    /// default.
    pub(crate) fn validate(&self, check: &mut Validator, peers: &[&str]) -> TraceConfig {
        let is_unknown = |peer: &&Sourced<String>| !peers.contains(&&*peer.value);
        for peer in self.peers.iter().filter(is_unknown) {
            let text = format!("no [[peer]] is named \"{}\"", peer.value.escape_debug());
            check.error(peer, text);
        }

        let empty = self.numbers.iter().find(|number| number.value.is_empty());
        if let Some(number) = empty.or(self.numbers.get(NUMBERS_MAX)) {
            let text = format!(
                "expected at most {NUMBERS_MAX} numbers, none of them empty; to trace all calls, \
                 set one_in = 1"
            );
            check.error(number, text);
        }

        let hep = self.hep.as_ref();
        if let Some(hep) = hep.filter(|hep| !matches!(host_port(&hep.value), Some((_, Some(_))))) {
            check.error(hep, "expected HOST:PORT, e.g. homer.example.com:9060");
        }

        let rules = TraceRules {
            peers: Sourced::values(&self.peers),
            numbers: Sourced::values(&self.numbers),
            keys: Vec::new(),
            one_in: check.number(self.one_in.as_ref(), 0, u32::MAX.into(), 0),
        };
        if rules.is_empty()
            && let Some(given) = hep.or(self.otlp.as_ref())
        {
            let text = "only traced calls are exported, and none are selected; set `peers`, \
                        `numbers` or `one_in` (1 traces all calls)";
            check.warn(given, text);
        }

        let password_file = self.hep_password_file.as_ref();
        if hep.is_none()
            && let Some(given) = password_file
        {
            check.warn(given, "has no effect without `hep`");
        }
        if hep.is_none()
            && let Some(given) = &self.hep_id
        {
            check.warn(given, "has no effect without `hep`");
        }

        let id = check.number(self.hep_id.as_ref(), 0, u32::MAX.into(), HEP_AGENT_ID);
        let otlp = self.otlp.as_ref().and_then(|given| otlp_url(check, given));
        let messages_mb: usize =
            check.number(self.messages_mb.as_ref(), 0, BUDGET_MB_MAX, MESSAGES_MB);
        let ends_mb: usize = check.number(self.ends_mb.as_ref(), 0, BUDGET_MB_MAX, ENDS_MB);

        TraceConfig {
            rules,
            budgets: [messages_mb << 20, ends_mb << 20],
            hep: hep.map(|hep| (hep.value.clone(), id)),
            hep_password_file: password_file.map(|given| PathBuf::from(&given.value)),
            otlp,
        }
    }
}

fn otlp_url(check: &mut Validator, given: &Sourced<String>) -> Option<Url> {
    if !cfg!(feature = "otlp") {
        check.error(given, "this program was built without the `otlp` feature");
        return None;
    }

    match given.value.parse::<Url>() {
        Ok(url) => Some(url),
        Err(reason) => {
            check.error(given, reason);
            None
        }
    }
}
