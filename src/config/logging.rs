//! The log filter. A bare level applies to callring's own events, and limits libraries to warnings.
//! A `target=level,..` list is used as written.

use std::str::FromStr as _;

use callring_proto::base::sort::DynSort as _;
use callring_runtime::config_reader::{Sourced, Validator};
use tracing_subscriber::filter::{LevelFilter, Targets};

use super::log_target_aliases::{MOVED, RENAMED};

pub(super) fn validate(check: &mut Validator, given: Option<&Sourced<String>>) -> String {
    let Some(given) = given else {
        return "info".to_owned();
    };

    if let Err(reason) = targets(&given.value) {
        check.error(given, reason);
    }
    given.value.clone()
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
        Ok(list) if filter.contains('=') => {
            Ok(with_new_paths(&with_new_paths(&list, MOVED), RENAMED))
        }
        _ => Err(format!(
            "\"{}\" is not a valid log level; expected error, warn, info, debug, trace, off or a \
             list of TARGET=LEVEL",
            filter.escape_debug()
        )),
    }
}

/// Extends a filter written for an earlier release to the present paths of the same modules.
fn with_new_paths(filter: &Targets, paths: &[(&str, &str)]) -> Targets {
    let mut given: Vec<(&str, LevelFilter)> = filter.iter().collect();
    // A later entry for the same target replaces an earlier one, so the more specific one wins.
    given.dyn_sort_by_key(|(target, _)| target.len());

    let mut extended = filter.clone();
    for (target, level) in &given {
        for &(old, new) in paths {
            if let Some(rest) = target.strip_prefix(old) {
                // The filter names the old module, or something within it.
                extended = extended.with_target(format!("{new}{rest}"), *level);
            } else if old.starts_with(target) && !new.starts_with(target) {
                // The filter names a parent of the old module, and the new path is not below that
                // parent.
                extended = extended.with_target(new, *level);
            }
        }
    }

    // The entries as written take precedence over the derived ones.
    extended.with_targets(given)
}

#[cfg(test)]
mod tests {
    use tracing::Level;

    use super::targets;

    #[test]
    fn filters_match_modules_by_their_old_paths() {
        for (filter, target, enabled) in [
            ("debug", "callring_cluster::owner", true),
            ("callring::exchange=debug", "callring::remote::pool", true),
            (
                "callring_proto::cluster::births::post=debug",
                "callring_cluster::setup::reserve",
                true,
            ),
            (
                "callring::exchange=debug,callring::exchange::ask=off",
                "callring::remote::deliver",
                false,
            ),
            ("callring_proto=debug", "callring_cluster::owner", true),
            ("callring_proto=debug", "callring_app::erased", true),
            ("callring_proto=debug", "callring_apps::b2bua", false),
            ("callring::apps::b2bua=debug", "callring_apps::b2bua", true),
            (
                "callring::apps::b2bua=debug",
                "callring_apps::remote",
                false,
            ),
            (
                "callring_proto::cluster=off,callring_proto=debug",
                "callring_cluster::owner",
                false,
            ),
            (
                "callring_cluster=off,callring_proto=debug",
                "callring_cluster::owner",
                false,
            ),
        ] {
            let matches = targets(filter).unwrap().would_enable(target, &Level::DEBUG);
            assert_eq!(matches, enabled, "{filter} for {target}");
        }
    }
}
