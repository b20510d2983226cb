//! The `[trace]` table: which calls are traced, the call history, and the HEP and OTLP exports.

use std::path::{Path, PathBuf};
use std::time::Duration;

use callring_proto::io::TraceRules;
use callring_runtime::config_reader::address::host_port;
use callring_runtime::config_reader::keys::{
    GivenValues, Key, Number, Reload, Text, Texts, declare_keys,
};
use callring_runtime::config_reader::{Sourced, Validator};
use callring_runtime::http::Url;
use callring_runtime::pki;

use super::hep::HepPassword;
use super::history::HistoryConfig;

const BUDGET_MB_MAX: u64 = 4_096;
/// The maximum number of traced numbers. Each is compared with every message.
const NUMBERS_MAX: usize = 64;
/// The size limit of the HEP password, which every packet carries.
const PASSWORD_BYTES_MAX: usize = 256;

declare_keys! {
    pub(crate) table "trace" with reload(Reload::Always), listed_as_written();

    /// The names of the peers whose calls are traced. Default: none.
    const PEERS: Key<Texts> = Key::texts("peers").example(r#"["carrier"]"#);

    /// Up to 64 numbers. A call is traced if its From, To or Request-URI contains one. Default:
    /// none.
    const NUMBERS: Key<Texts> = Key::texts("numbers").example(r#"["4930123456"]"#);

    /// The sampling rate: one call in this many is traced ({range}). 1 traces all calls, and 0
    /// disables sampling. Default: {default}.
    const ONE_IN: Key<Number> = Key::number("one_in", 0..=u32::MAX as u64, || 0);

    /// The memory for traced calls, in MiB ({range}). The oldest are discarded first. Default:
    /// {default}.
    const MESSAGES_MB: Key<Number> = Key::number("messages_mb", 0..=BUDGET_MB_MAX, || 16);

    /// How long the call history, which `callring why` searches, keeps a call, in days ({range}).
    /// Default: {default}.
    const HISTORY_DAYS: Key<Number> = Key::number("history_days", 1..=3_650, || 7);

    /// The size limit of the call history in the state directory, in MiB ({range}). The oldest
    /// calls are deleted first. With 0, the history is kept in memory. Default: {default}.
    const HISTORY_MB: Key<Number> = Key::number("history_mb", 0..=16_384, || 1_024);

    /// The size limit of the call history if it is kept in memory, in MiB ({range}). Default:
    /// {default}.
    const ENDS_MB: Key<Number> = Key::number("ends_mb", 0..=BUDGET_MB_MAX, || 4);

    /// The HOST:PORT of a Homer server that receives traced messages (HEP 3 over UDP). Default:
    /// none.
    const HEP: Key<Text> = Key::text("hep", None).example(r#""10.0.0.7:9060""#);

    /// The capture agent ID in HEP packets ({range}). Default: {default}.
    const HEP_ID: Key<Number> = Key::number("hep_id", 0..=u32::MAX as u64, || 2_001);

    /// A file (mode 0600) with the password that the HEP collector requires. HEP sends it
    /// unencrypted. Default: none.
    const HEP_PASSWORD_FILE: Key<Text> =
        Key::text("hep_password_file", None).example(r#""/etc/callring/hep.password""#);

    /// The URL of an OpenTelemetry collector that receives traced calls (OTLP over HTTP). Default:
    /// none.
    const OTLP: Key<Text> = Key::text("otlp", None).example(r#""http://127.0.0.1:4318/v1/traces""#);
}

/// `[trace]`, validated.
#[derive(Clone, Debug)]
pub struct TraceConfig {
    /// The rules that select the traced calls.
    pub rules: TraceRules,
    /// The buffer size for traced calls, in bytes.
    pub traced_bytes: usize,
    /// The call history.
    pub history: HistoryConfig,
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

/// Validates the table. `peers` are the names of all peers.
pub(crate) fn validate(
    check: &mut Validator,
    values: &GivenValues,
    peers: &[&str],
    state_directory: Option<&Path>,
) -> TraceConfig {
    let is_unknown = |peer: &&Sourced<String>| !peers.contains(&&*peer.value);
    for peer in PEERS.given(values).iter().filter(is_unknown) {
        let text = format!("no [[peer]] is named \"{}\"", peer.value.escape_debug());
        check.error(peer, text);
    }

    let numbers = NUMBERS.given(values);
    let empty = numbers.iter().find(|number| number.value.is_empty());
    if let Some(number) = empty.or(numbers.get(NUMBERS_MAX)) {
        let text = format!(
            "expected at most {NUMBERS_MAX} numbers, none of them empty; to trace all calls, \
             set one_in = 1"
        );
        check.error(number, text);
    }

    let hep = HEP.non_empty(values);
    if let Some(hep) = hep.filter(|hep| !matches!(host_port(&hep.value), Some((_, Some(_))))) {
        check.error(hep, "expected HOST:PORT, e.g. homer.example.com:9060");
    }

    let rules = TraceRules {
        peers: Sourced::values(PEERS.given(values)),
        numbers: Sourced::values(numbers),
        keys: Vec::new(),
        one_in: ONE_IN.value(check, values),
    };
    if rules.is_empty()
        && let Some(given) = hep.or(OTLP.non_empty(values))
    {
        let text = "only traced calls are exported, and none are selected; set `peers`, \
                    `numbers` or `one_in` (1 traces all calls)";
        check.warn(given, text);
    }

    let password_file = HEP_PASSWORD_FILE.non_empty(values);
    if hep.is_none()
        && let Some(given) = password_file
    {
        check.warn(given, "has no effect without `hep`");
    }
    if hep.is_none()
        && let Some(given) = HEP_ID.given(values)
    {
        check.warn(given, "has no effect without `hep`");
    }

    let id = HEP_ID.value(check, values);
    let otlp = OTLP
        .non_empty(values)
        .and_then(|given| otlp_url(check, given));
    let messages_mb: usize = MESSAGES_MB.value(check, values);
    let ends_mb: u64 = ENDS_MB.value(check, values);
    let history_mb: u64 = HISTORY_MB.value(check, values);
    let history_days: u64 = HISTORY_DAYS.value(check, values);
    let history = HistoryConfig {
        directory: state_directory
            .filter(|_| history_mb > 0)
            .map(|state| state.join("history")),
        kept_for: Duration::from_hours(24 * history_days),
        file_bytes: history_mb << 20,
        memory_bytes: ends_mb << 20,
    };

    TraceConfig {
        rules,
        traced_bytes: messages_mb << 20,
        history,
        hep: hep.map(|hep| (hep.value.clone(), id)),
        hep_password_file: password_file.map(|given| PathBuf::from(&given.value)),
        otlp,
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
