//! Joins the parts of a route into the one view that the lookup reads.
//!
//! The public [`Route`] cannot gain fields, so the settings of one route are stored in two places.
//! Five types are involved:
//!
//! | type | holds | stored in |
//! |---|---|---|
//! | [`Route`] | the conditions, targets and header policy | [`Routes`](super::Routes) |
//! | [`FarmOptions`] | load balancing and redial | [`RouteSettings`] |
//! | [`RouteOptions`] | failover, transfers, proxying and authentication | [`RouteSettings`] |
//! | [`RouteSettings`] | the route's name, and the two kinds of options | [`TableSettings`] |
//! | [`RouteEntry`] | a borrowed view of a [`Route`] and its [`RouteSettings`] | built on demand |
//!
//! A route and its settings are paired by their position in the table. A
//! [`DialPlan`](super::DialPlan) fills in the settings through its `with_` methods. The routes of a
//! bare `Routes` have the default settings.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Duration;

use callring_app::{AppSelection, Method};

use super::{Hook, Matches, Route};
use crate::routing::PlacementRule;
use crate::routing::header_policy::HeaderPolicy;
use crate::routing::router::{FarmOptions, Redirects, RouteOptions};

/// The parts of a route for which [`Route`] has no field.
#[derive(Clone, Debug, Default)]
pub(super) struct RouteSettings {
    /// The name by which the operator refers to the route.
    pub(super) name: Option<String>,
    pub(super) farm: FarmOptions,
    pub(super) options: RouteOptions,
}

static DEFAULT_SETTINGS: LazyLock<RouteSettings> = LazyLock::new(RouteSettings::default);

/// One route with all its settings.
///
/// It borrows from the table, because a bare [`Routes`](super::Routes) is a router too, and has no
/// constructor that could convert its routes.
#[derive(Clone, Copy)]
pub(super) struct RouteEntry<'t> {
    /// The position in the table, counted from 0.
    pub(super) position: usize,
    pub(super) name: Option<&'t str>,
    pub(super) conditions: &'t Matches,
    /// The templates of the Request-URIs. A route that leads to an application has none.
    pub(super) targets: &'t [String],
    /// The relative probability that each target is tried first. Empty for the listed order.
    pub(super) weights: &'t [u16],
    /// How long each target may ring.
    pub(super) ring_timeout: Duration,
    pub(super) redirects: Redirects,
    /// The header policy, whose added values and addresses are templates.
    pub(super) header_policy: &'t HeaderPolicy,
    /// The webhook that is queried before dialling. It may replace the targets or reject the call.
    pub(super) webhook: Option<&'t Hook>,
    /// The application and the replication mode, where they differ from the node's.
    ///
    /// Its field `early` is unrelated to early media. It selects whether a call is replicated
    /// before it is answered, which lets another member take it over while it rings. `None` leaves
    /// that to the node's replication policy.
    pub(super) selection: AppSelection,
    /// Constrains which member first owns the route's calls.
    pub(super) placement: &'t PlacementRule,
    pub(super) farm: &'t FarmOptions,
    pub(super) options: &'t RouteOptions,
}

impl<'t> RouteEntry<'t> {
    /// Joins the route at `position` with its settings, or with the defaults if it has none.
    pub(super) fn new(
        position: usize,
        route: &'t Route,
        settings: Option<&'t RouteSettings>,
    ) -> Self {
        let settings = settings.unwrap_or(&DEFAULT_SETTINGS);

        Self {
            position,
            name: settings.name.as_deref(),
            conditions: &route.matches,
            targets: &route.to,
            weights: &route.weights,
            ring_timeout: route.ring_timeout,
            redirects: route.redirects,
            header_policy: &route.rules,
            webhook: route.ask.as_ref(),
            selection: AppSelection {
                app: route.app,
                early: route.early,
            },
            placement: &route.wish,
            farm: &settings.farm,
            options: &settings.options,
        }
    }

    /// Returns the name, or else the number counted from 1.
    pub(super) fn name_or_number(&self) -> String {
        match self.name {
            Some(name) => name.to_owned(),
            None => (self.position + 1).to_string(),
        }
    }

    /// Returns whether the route constrains which member owns its calls.
    pub(super) fn has_placement(&self) -> bool {
        *self.placement != PlacementRule::default()
    }

    /// Returns whether the route overrides the node's application or replication.
    pub(super) fn has_selection(&self) -> bool {
        self.selection != AppSelection::default()
    }

    /// Returns the methods of the requests that the route passes to its targets as a proxy.
    pub(super) fn proxied_methods(&self) -> &'t [Method] {
        if self.options.is_proxy {
            &self.conditions.methods
        } else {
            &[]
        }
    }
}

/// The settings of a table's routes, and what they imply for the whole table.
#[derive(Clone, Debug, Default)]
pub(super) struct TableSettings {
    /// The settings of each route, by position. A route beyond the end has the defaults.
    pub(super) routes: Vec<RouteSettings>,
    /// Whether any route has [`FarmOptions`]. If not, a call needs no lookup for them.
    pub(super) has_farms: bool,
    /// Whether any route has [`RouteOptions`]. If not, a call needs no lookup for them.
    pub(super) has_options: bool,
    /// Whether some route has [`RouteOptions::server_authenticates`]. If not, a request from an
    /// unknown source needs no lookup to be rejected.
    pub(super) has_authenticating_server: bool,
    /// The union of the routes' [`RouteEntry::proxied_methods`].
    pub(super) proxied_methods: Vec<Method>,
    /// The target templates of the routes that proxy REGISTER. Such a target counts as a PBX.
    pub(super) pbx_targets: Vec<String>,
}

impl TableSettings {
    /// The settings of a bare [`Routes`](super::Routes).
    pub(super) const NONE: &'static Self = &Self {
        routes: Vec::new(),
        has_farms: false,
        has_options: false,
        has_authenticating_server: false,
        proxied_methods: Vec::new(),
        pbx_targets: Vec::new(),
    };

    /// Creates the default settings for a table with this many routes.
    pub(super) fn new(routes: usize) -> Self {
        Self {
            routes: vec![RouteSettings::default(); routes],
            ..Self::default()
        }
    }

    /// Sets the names of the routes, by position.
    pub(super) fn set_names(&mut self, names: &[Option<String>]) {
        for (position, route) in self.routes.iter_mut().enumerate() {
            route.name = names.get(position).cloned().flatten();
        }
    }

    /// Replaces the farm options of all routes. [`FarmOptions::route`] is the position of each.
    pub(super) fn set_farms(&mut self, farms: Vec<FarmOptions>) {
        self.has_farms = !farms.is_empty();
        for route in &mut self.routes {
            route.farm = FarmOptions::default();
        }

        for farm in farms {
            if let Some(route) = self.routes.get_mut(farm.route) {
                route.farm = farm;
            }
        }
    }

    /// Sets the options of the routes in `table`, by position, and recomputes what they imply.
    pub(super) fn set_options(
        &mut self,
        table: &[Route],
        mut options: BTreeMap<usize, RouteOptions>,
    ) {
        self.has_options = !options.is_empty();
        self.has_authenticating_server =
            options.values().any(|options| options.server_authenticates);
        self.proxied_methods.clear();
        self.pbx_targets.clear();

        for (position, (route, settings)) in table.iter().zip(&mut self.routes).enumerate() {
            settings.options = options.remove(&position).unwrap_or_default();

            let entry = RouteEntry::new(position, route, Some(settings));
            for method in entry.proxied_methods() {
                if !self.proxied_methods.contains(method) {
                    self.proxied_methods.push(method.clone());
                }
            }
            if entry.proxied_methods().contains(&Method::Register) {
                self.pbx_targets.extend_from_slice(entry.targets);
            }
        }
    }
}
