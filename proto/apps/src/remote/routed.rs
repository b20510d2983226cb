//! The targets `route:NUMBER` of a `dial` command, which the dial plan turns into URIs.

use callring_sip::Uri;

use super::arguments::ROUTE_PREFIX;
use super::commands::Dial;
use super::display_name::display_name;
use crate::b2bua::{AddressField, Router};
use crate::common::uri_of;

/// The end of a `from` that is only a number.
const NO_HOST: &str = "@callring.invalid";

/// Replaces each such target with those of its route, whose `from` and added header fields then
/// apply. `caller` is the From URI unless the command has one.
///
/// # Errors
/// Why a number has no route. It is then left out.
pub(super) fn expand(
    dial: &mut Dial,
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
        match router.route_number(number, from.as_deref().or(caller)) {
            Ok(plan) => {
                is_routed = true;
                dial.to.0.extend(plan.ordered_targets(seed));
                if let Some(address) = plan.rules.address(AddressField::From) {
                    dial.from = Some(uri_of(address).to_owned());
                    dial.from_name = display_name(address).or(dial.from_name.take());
                }
                dial.headers.0.extend(plan.rules.add);
            }
            Err(reason) => result = Err(format!("to: {target}: {reason}")),
        }
    }

    if is_routed {
        complete_from(dial);
    }
    result
}

/// Gives a `from` that is only a number the host of the first target, because a trunk may reject a
/// From whose host does not exist.
pub(super) fn complete_from(dial: &mut Dial) {
    let first = dial
        .to
        .0
        .first()
        .and_then(|target| Uri::parse(target).ok())
        .filter(Uri::is_sip);
    let user = dial
        .from
        .as_ref()
        .and_then(|from| from.strip_suffix(NO_HOST));
    if let Some((user, target)) = user.zip(first) {
        dial.from = Some(format!("{user}@{}", target.host));
    }
}
