//! What the B2BUA and the webhook applications share for admitting, routing and placing calls.
//!
//! A [`Router`] turns a request into a [`Plan`], and [`DialPlan`] is the router that the
//! configuration describes. `dialler` starts the legs to a plan's targets. `header_policy` and
//! `identity` decide which header fields cross between legs, and `dialog_lookup` finds the dialog
//! that a Replaces names.
//!
//! Nothing here imports from an application.

pub(crate) mod balance;
mod dial_plan;
pub(crate) mod dialler;
pub(crate) mod dialog_id;
pub(crate) mod dialog_lookup;
pub(crate) mod header_policy;
pub(crate) mod identity;
pub(crate) mod peer_profiles;
pub mod peers;
mod placement;
pub mod route_webhook;
mod router;
pub(crate) mod synthetic_invite;
pub mod template;
mod transfer_rules;

pub use self::dial_plan::{
    DialPlan, DryRun, DryRunTarget, Matches, REGISTERED, Route, RouteLabel, RouteRejection,
    RouteWebhook, RoutingConfig, SkippedRoute, TestCall,
};
pub use self::dialler::FailoverPolicy;
pub use self::header_policy::{AddressField, HeaderPolicy, is_reserved};
pub use self::peers::Peer;
pub use self::placement::PlacementRule;
pub use self::router::{ApplicationRoute, Balance, EarlyMedia, Plan, Redirects, Router};
pub use self::transfer_rules::{TransferRules, Transfers};

/// The name of the application that bridges a route's calls.
pub(crate) const B2BUA_APP: &str = "b2bua";

/// The name of the application that bridges a route's calls and always relays their media.
pub(crate) const RELAY_APP: &str = "relay";
