//! The log filter. A bare level applies to callring's own events, and limits libraries to warnings.
//! A `target=level,..` list is used as written.

use std::str::FromStr as _;

use callring_runtime::config_reader::Validator;
use tracing_subscriber::filter::{LevelFilter, Targets};

use super::keys::node::LOG_LEVEL;
use super::raw::RawConfig;
pub(super) fn validate(check: &mut Validator, raw: &RawConfig) -> String {
    if let Some(given) = LOG_LEVEL.given(raw)
        && let Err(reason) = targets(&given.value)
    {
        check.error(given, reason);
    }
    LOG_LEVEL.value(raw)
}

pub(crate) fn targets(filter: &str) -> Result<Targets, String> {
    if let Ok(level) = LevelFilter::from_str(filter) {
        let others = level.min(LevelFilter::WARN);
        // A target matches by prefix, so this covers every `callring_*` crate.
        return Ok(Targets::new()
            .with_default(others)
            .with_target("callring", level));
    }

    // Require `=`: a misspelt level would otherwise parse as a target name, and disable all
    // logging.
    match Targets::from_str(filter) {
        Ok(list) if filter.contains('=') => Ok(list),
        _ => Err(format!(
            "\"{}\" is not a valid log level; expected error, warn, info, debug, trace, off or a \
             list of TARGET=LEVEL",
            filter.escape_debug()
        )),
    }
}

#[cfg(test)]
mod tests {
    use tracing::Level;

    use super::targets;

    #[test]
    fn level_covers_every_crate_and_a_list_its_targets() {
        for (filter, target, enabled) in [
            ("debug", "callring_cluster::owner", true),
            ("debug", "callring::calls", true),
            ("debug", "quinn::connection", false),
            ("warn,callring::calls=debug", "callring::calls", true),
            ("warn,callring::calls=debug", "callring::members", false),
        ] {
            let matches = targets(filter).unwrap().would_enable(target, &Level::DEBUG);
            assert_eq!(matches, enabled, "{filter} for {target}");
        }
    }
}
