//! Resolves the targets `route:NUMBER` of a `dial` command.
//!
//! Such a target lets an application call a telephone number without knowing the trunks. The number
//! is looked up in the dial plan, and the matching route supplies the URIs to try. The route can
//! also replace the From address and add header fields.

use callring_sip::Uri;

use super::arguments::ROUTE_PREFIX;
use super::commands::Dial;
use super::display_name::display_name;
use crate::common::uri_of;
use crate::routing::{AddressField, Plan, Router};

/// The placeholder host of a `from` for which a TwiML application has given only a number.
const NO_HOST: &str = "@callring.invalid";

/// Replaces each `route:NUMBER` target with the targets of its route. The route's `from` and added
/// header fields then apply. `app` is the application that dials, and `caller` is the From URI
/// unless the command has one. `seed` orders weighted targets.
///
/// # Errors
/// Why a number has no route. That number is left out, and the other targets are still expanded.
pub(super) fn expand(
    dial: &mut Dial,
    app: &str,
    caller: Option<&str>,
    router: &dyn Router,
    seed: u64,
) -> Result<(), String> {
    let mut result = Ok(());
    let from = dial.from.clone();
    let mut is_routed = false;

    for target in std::mem::take(&mut dial.to.0) {
        let Some(number) = target.strip_prefix(ROUTE_PREFIX) else {
            dial.to.0.push(target);
            continue;
        };
        match router.route_number(app, number, from.as_deref().or(caller)) {
            Ok(plan) => {
                is_routed = true;
                apply_plan(dial, plan, seed);
            }
            Err(reason) => result = Err(format!("to: {target}: {reason}")),
        }
    }

    if is_routed {
        complete_from(dial);
    }
    result
}

/// Adds the targets of a route to a command, with the route's `from` and added header fields.
pub(super) fn apply_plan(dial: &mut Dial, plan: Plan, seed: u64) {
    dial.is_emergency |= plan.is_emergency;
    dial.to.0.extend(plan.ordered_targets(seed));
    if let Some(address) = plan.header_policy.address(AddressField::From) {
        dial.from = Some(uri_of(address).to_owned());
        dial.from_name = display_name(address).or(dial.from_name.take());
    }
    dial.headers.0.extend(plan.header_policy.add);
}

/// If `from` has the placeholder host, replaces that with the host of the first target, because a
/// trunk may reject a From whose host does not exist.
pub(super) fn complete_from(dial: &mut Dial) {
    if let Some(from) = &dial.from
        && let Some(user) = from.strip_suffix(NO_HOST)
        && let Some(first) = dial.to.0.first()
        && let Ok(target) = Uri::parse(first)
        && target.is_sip()
    {
        dial.from = Some(format!("{user}@{}", target.host));
    }
}
