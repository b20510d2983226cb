//! What is logged. A bare level means callring's own events; the libraries beneath speak only to
//! warn. A filter in the form `target=level,..` means what it says.

use std::str::FromStr as _;

use tracing_subscriber::filter::{LevelFilter, Targets};

use super::draft::Draft;
use super::place::Problem;

pub(super) fn judge(draft: &Draft, problems: &mut Vec<Problem>) -> String {
    let Some(given) = &draft.log_level else {
        return "info".to_owned();
    };
    problems.extend(targets(&given.value).err().map(|why| given.problem(why)));
    given.value.clone()
}

pub(crate) fn targets(filter: &str) -> Result<Targets, String> {
    if let Ok(level) = LevelFilter::from_str(filter) {
        let others = level.min(LevelFilter::WARN);
        let ours = ["callring", "callring_proto"].map(|target| (target, level));
        return Ok(Targets::new().with_default(others).with_targets(ours));
    }
    // A misspelt level would be the name of a target, and nothing would be logged any more.
    let list = Targets::from_str(filter).ok();
    list.filter(|_| filter.contains('=')).ok_or_else(|| {
        format!(
            "\"{}\" is no log level: error, warn, info, debug, trace, off, or target=level,..",
            filter.escape_debug()
        )
    })
}
