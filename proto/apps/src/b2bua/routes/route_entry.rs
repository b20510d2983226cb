//! A route as the lookup works with it, whichever constructor has supplied its parts.
//!
//! The public [`Route`] cannot gain fields, so a [`DialPlan`](super::DialPlan) receives the rest of
//! a route through its `with_` methods. [`RouteEntry::new`] joins the two.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Duration;

use callring_app::{AppSelection, Method};

use super::{Hook, Matches, Route};
use crate::b2bua::placement::PlacementRule;
use crate::dialler::header_policy::HeaderPolicy;
use crate::dialler::router::{FarmOptions, Redirects, RouteOptions};

/// The parts of a route for which [`Route`] has no field.
#[derive(Clone, Debug, Default)]
pub(super) struct RouteSettings {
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
    pub(super) weights: &'t [u16],
    pub(super) ring_timeout: Duration,
    pub(super) redirects: Redirects,
    /// The header policy, whose added values and addresses are templates.
    pub(super) header_policy: &'t HeaderPolicy,
    pub(super) webhook: Option<&'t Hook>,
    /// The application and the replication mode, where they differ from the node's.
    pub(super) selection: AppSelection,
    pub(super) placement: &'t PlacementRule,
    pub(super) farm: &'t FarmOptions,
    pub(super) options: &'t RouteOptions,
}

impl<'t> RouteEntry<'t> {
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
    /// Whether the servers of some route authenticate unknown sources.
    pub(super) has_open_route: bool,
    /// The methods that some route passes on.
    pub(super) proxied_methods: Vec<Method>,
    /// The target templates of the routes that pass REGISTER on.
    pub(super) pbx_targets: Vec<String>,
}

impl TableSettings {
    /// The settings of a bare [`Routes`](super::Routes).
    pub(super) const NONE: &'static Self = &Self {
        routes: Vec::new(),
        has_farms: false,
        has_options: false,
        has_open_route: false,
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

    pub(super) fn set_names(&mut self, names: &[Option<String>]) {
        for (position, route) in self.routes.iter_mut().enumerate() {
            route.name = names.get(position).cloned().flatten();
        }
    }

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

    /// Sets the options of the routes in `table`, by position.
    pub(super) fn set_options(
        &mut self,
        table: &[Route],
        mut options: BTreeMap<usize, RouteOptions>,
    ) {
        self.has_options = !options.is_empty();
        self.has_open_route = options.values().any(|options| options.server_authenticates);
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
