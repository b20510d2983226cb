//! The checks, and the order in which they run.

mod billing;
mod dialog;
mod ending;
mod judge;
mod messages;
mod registration;
mod setup;
mod status;

pub(crate) use judge::Judge;
pub(crate) use messages::{check_datagrams, check_leg_without_call};
pub(crate) use registration::Bindings;
pub(crate) use status::check_statuses;

use crate::call::Call;

/// Runs the checks of one call. The checks of requests come first, because an excused failure of a
/// request also excuses its consequences.
pub(crate) fn check_call(
    judge: &mut Judge<'_>,
    call: &Call<'_>,
    bindings: &Bindings,
    listed: bool,
) {
    judge.begin_call(call);
    setup::check(judge, call);
    registration::check(judge, call, bindings);
    dialog::check(judge, call);
    setup::check_failure(judge, call);
    ending::check(judge, call, listed);
    messages::check(judge, call);
    if judge.settings.cdrs {
        billing::check(judge, call);
    }
}
