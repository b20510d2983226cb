//! Validates the `[[route]]` tables, and builds the routing table from them and the
//! peers.
//!
//! A route has a `match`, with regular expressions on the request, and an application. For `b2bua`
//! it also has targets in `to`. See [`Route::targets`] for their placeholders.
//!
//! [`validate`] checks each route on its own. The other public functions check the routes against
//! the users and listeners, and `app_validation` calls them once those are known.

mod methods;
mod pattern_lint;
mod pings;
mod trunks;

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use callring_apps::routing::template::with_sample_values;
use callring_apps::routing::{
    AddressField, HeaderPolicy, Matches, Peer, PlacementRule, Plan, REGISTERED, Route,
    RouteWebhook, RoutingConfig, is_reserved, peers,
};
use callring_proto::app::Method;
use callring_proto::cluster::policy::ReplicateFrom;
use callring_proto::sip::{HeaderName, Uri};
use callring_runtime::config_reader::{Problem, Sourced, Validator, pattern, url};
use callring_runtime::node::SipListener;

use super::app::{AppConfig, AppKind};
use super::peer::{check_reachable, find_addresses, validate_peers};
use super::raw_peer::RawPeer;
use super::raw_route::{RawHeaders, RawMatch, RawRoute};
use super::{keys, keywords};

/// The longest `name` of a route, in characters.
const NAME_CHARS_MAX: usize = 63;

/// The defaults for routes that do not override them.
#[derive(Clone, Copy, Debug)]
pub(super) struct RouteDefaults<'a> {
    /// All applications that a route can name.
    pub(super) apps: &'a [(&'a str, AppKind)],
    /// The node's default application.
    pub(super) app: AppKind,
    /// Whether `[replication]` sets `when`, which then overrides the application's default.
    pub(super) has_when: bool,
}

/// Validates the peers and routes.
pub(super) fn validate(
    check: &mut Validator,
    raw_peers: &[RawPeer],
    raw_routes: &[RawRoute],
    defaults: RouteDefaults<'_>,
) -> RoutingConfig {
    let mut peers = validate_peers(check, raw_peers);
    let names: HashSet<&str> = peers.iter().map(|peer| peer.rules.name.as_str()).collect();
    let mut routes: Vec<Route> = raw_routes
        .iter()
        .map(|raw| validate_route(check, raw, &names, defaults))
        .collect();

    find_addresses(raw_peers, &mut peers, &routes, &mut check.problems);
    check_named_peers(raw_routes, &peers, &mut check.problems);
    pings::enable_where_needed(raw_peers, &mut peers, raw_routes, &routes);
    trunks::narrow_routes(raw_peers, &peers, raw_routes, &mut routes, defaults.app);

    // `app_validation` sets the other fields, which depend on the listeners and the users.
    RoutingConfig {
        routes,
        peers,
        ..RoutingConfig::default()
    }
}

/// Checks that each target with `;peer=NAME` is at a host of that peer.
fn check_named_peers(raw_routes: &[RawRoute], peers: &[Peer], problems: &mut Vec<Problem>) {
    let by_name: HashMap<_, _> = peers.iter().map(|peer| (&*peer.rules.name, peer)).collect();

    for target in raw_routes.iter().flat_map(|raw| keys::route::TO.given(raw)) {
        let sample = with_sample_values(&target.value);
        let (_, Some(name)) = peers::split(&sample) else {
            continue;
        };

        let belongs_to_peer = by_name.get(name).is_some_and(|peer| {
            peers::peer_for_target(std::slice::from_ref(*peer), &sample).is_some()
        });
        if !belongs_to_peer {
            let text = format!(
                "the target's host does not belong to a [[peer]] named \"{}\"",
                name.escape_debug()
            );
            problems.push(target.problem(text));
        }
    }
}

fn validate_route(
    check: &mut Validator,
    raw: &RawRoute,
    peers: &HashSet<&str>,
    defaults: RouteDefaults<'_>,
) -> Route {
    let problems = &mut check.problems;
    let app = choice(keys::route::APP.given(raw), defaults.apps, problems);
    let kind = app.unwrap_or(defaults.app);

    let overrides_app = kind != defaults.app;
    let replicates_early = match choice(keys::route::WHEN.given(raw), &keywords::WHEN, problems) {
        Some(when) => Some(when == ReplicateFrom::Early),
        // If the route names another application than the node's default, that application decides
        // when its calls are replicated. Only `answer` waits until a call is confirmed, because it
        // has no second leg to lose during ringing.
        None if overrides_app && !defaults.has_when => Some(kind != AppKind::Answer),
        None => None,
    };

    let matches = validate_match(&raw.matches, peers, kind, problems);
    problems.extend(keys::route::NAME.given(raw).and_then(invalid_name));
    problems.extend(invalid_templates(raw, &matches));
    problems.extend(invalid_calling_app(&raw.matches, defaults.apps));
    let ring_timeout = keys::route::RING_TIMEOUT_S
        .value_if_given(check, raw)
        .map_or(Plan::DEFAULT_RING_TIMEOUT, Duration::from_secs);

    // `farm` and `route_options` set the other fields, which depend on the peers.
    Route {
        name: keys::route::NAME.value_if_given(raw),
        matches,
        targets: Sourced::values(keys::route::TO.given(raw)),
        ring_timeout,
        weights: weights(check, raw),
        redirects: keys::route::REDIRECTS.value(check, raw),
        header_policy: header_policy(raw, &mut check.problems),
        webhook: routing_webhook(check, raw),
        app: app.map(AppKind::name),
        replicates_early,
        placement: placement_rule(raw, &mut check.problems),
        has_direct_media: keys::route::MEDIA
            .given(raw)
            .is_some_and(|media| media.value == "direct"),
        ..Route::default()
    }
}

/// Validates the `match` of a route that leads to the application `kind`.
fn validate_match(
    raw: &RawMatch,
    peers: &HashSet<&str>,
    kind: AppKind,
    problems: &mut Vec<Problem>,
) -> Matches {
    if let Some(peer) = &raw.peer
        && !peers.contains(peer.value.as_str())
    {
        let text = format!("no [[peer]] is named \"{}\"", peer.value.escape_debug());
        problems.push(peer.problem(text));
    }

    let header = raw.header.as_ref().and_then(|given| {
        let Some((name, value)) = given.value.split_once(':') else {
            problems.push(given.problem("expected \"Name: pattern\""));
            return None;
        };
        let value = Sourced::new(value.trim().to_owned(), given.place.clone());
        Some((name.trim().to_owned(), pattern(Some(&value), problems)?))
    });

    Matches {
        uri: pattern(raw.uri.as_ref(), problems),
        to: pattern(raw.to.as_ref(), problems),
        from: pattern(raw.from.as_ref(), problems),
        header,
        peer: raw.peer.as_ref().map(|peer| peer.value.clone()),
        app: raw.app.as_ref().map(|app| app.value.clone()),
        excluded_peers: Vec::new(),
        methods: methods::validate(&raw.methods, kind, problems),
    }
}

/// Returns an error if no call can meet the condition `app` of a `match`.
fn invalid_calling_app(raw: &RawMatch, apps: &[(&str, AppKind)]) -> Option<Problem> {
    let given = raw.app.as_ref()?;
    let is_named =
        |(name, kind): &(&str, AppKind)| *name == given.value && matches!(kind, AppKind::Remote(_));

    if !apps.iter().any(is_named) {
        Some(given.problem(format!("there is no [app.{}]", given.value.escape_debug())))
    } else if raw.peer.is_some() {
        Some(given.problem("no caller is both a peer and an application; write a route for each"))
    } else {
        None
    }
}

fn invalid_name(name: &Sourced<String>) -> Option<Problem> {
    let text = &name.value;
    // A route without a name is reported by its number, so a name must not look like one.
    let is_valid = text.chars().count() <= NAME_CHARS_MAX
        && !text.contains(char::is_control)
        && !text.trim().bytes().all(|byte| byte.is_ascii_digit());

    let expected =
        format!("expected 1 to {NAME_CHARS_MAX} printable characters, and not only digits");
    (!is_valid).then(|| name.problem(expected))
}

/// Returns an error for each target, address and added header that cannot be expanded as intended.
fn invalid_templates(raw: &RawRoute, matches: &Matches) -> Vec<Problem> {
    // An invalid pattern has not been compiled. Its groups are unknown, so no template can be
    // checked.
    let written = raw.matches.uri_patterns().chain(&raw.matches.header);
    let compiled = [&matches.uri, &matches.to, &matches.from]
        .into_iter()
        .flatten();
    let are_all_compiled = written.count() == compiled.count() + matches.header.iter().count();
    if !are_all_compiled {
        return Vec::new();
    }

    let mut problems = Vec::new();
    for given in keys::route::TO.given(raw) {
        let checked = matches
            .check_template(&given.value)
            .and_then(|()| check_target(&given.value));
        if let Err(text) = checked {
            problems.push(given.problem(text));
        }
    }
    for given in [
        keys::route::FROM.given(raw),
        keys::route::TO_HEADER.given(raw),
    ]
    .into_iter()
    .flatten()
    {
        if let Err(text) = matches.check_address(&given.value) {
            problems.push(given.problem(text));
        }
    }

    // Without a pattern, a header may contain a plain `$`, which only causes a warning.
    if matches.has_pattern() {
        problems.extend(invalid_added_headers(raw, matches));
    }
    problems
}

/// Returns a problem for each header in `headers.add` that cannot be expanded as intended.
fn invalid_added_headers(raw: &RawRoute, matches: &Matches) -> Vec<Problem> {
    raw.headers
        .add
        .iter()
        .filter_map(|given| {
            let text = matches.check_template(&given.value).err()?;
            Some(given.problem(text))
        })
        .collect()
}

/// Returns the value of a keyword, or `None` if it is absent or invalid.
fn choice<T: Copy>(
    given: Option<&Sourced<String>>,
    choices: &[(&str, T)],
    problems: &mut Vec<Problem>,
) -> Option<T> {
    match callring_runtime::config_reader::choice(given?, choices) {
        Ok(chosen) => Some(chosen),
        Err(problem) => {
            problems.push(problem);
            None
        }
    }
}

fn weights(check: &mut Validator, raw: &RawRoute) -> Vec<u16> {
    let given = keys::route::WEIGHTS.given(raw);
    let (weights, targets) = (given.len(), keys::route::TO.given(raw).len());
    if let Some(first) = given.first()
        && weights != targets
    {
        let text = format!(
            "expected one weight per target, but `weights` has {weights} and `to` has {targets}"
        );
        check.error(first, text);
    }

    keys::route::WEIGHTS.value(check, raw)
}

/// Validates a route's `headers`, and adds its `from` and `to_header`.
fn header_policy(raw: &RawRoute, problems: &mut Vec<Problem>) -> HeaderPolicy {
    let RawHeaders { pass, drop, add } = &raw.headers;
    for given in pass.iter().chain(drop) {
        let name = given.value.strip_suffix('*').unwrap_or(&given.value);
        if !is_token(name) && given.value != "*" {
            let shown = given.value.escape_debug();
            problems.push(given.problem(format!(
                "\"{shown}\" is not a valid header name, e.g. X-Account or X-*"
            )));
        } else if is_reserved(name) {
            problems.push(given.problem(reserved_header_error(name)));
        }
    }

    let mut added = Vec::new();
    for given in add {
        let (name, value) = given.value.split_once(':').unwrap_or_default();
        let name = name.trim();
        let value = value.trim();
        if !is_token(name) || value.is_empty() || value.contains(['\r', '\n', '\0']) {
            problems.push(given.problem("expected \"Name: value\" on one line"));
        } else if is_reserved(name) {
            problems.push(given.problem(reserved_header_error(name)));
        } else {
            added.push((name.to_owned(), value.to_owned()));
        }
    }

    let mut policy = HeaderPolicy {
        pass: Sourced::values(pass),
        drop: Sourced::values(drop),
        add: added,
    };
    if let Some(from) = keys::route::FROM.given(raw) {
        policy.set_address(AddressField::From, &from.value);
    }
    if let Some(to) = keys::route::TO_HEADER.given(raw) {
        policy.set_address(AddressField::To, &to.value);
    }

    policy
}

/// Returns the error text for a header that a route must not change.
fn reserved_header_error(name: &str) -> String {
    let remedy = match HeaderName::from_bytes(name.as_bytes()) {
        HeaderName::From => "; set `from` in the route instead",
        HeaderName::To => "; set `to_header` in the route instead",
        _ => "",
    };
    format!(
        "callring manages the {name} header on each leg, so a route cannot pass, drop or add \
         it{remedy}"
    )
}

/// Whether `name` is a token (RFC 3261 25.1).
fn is_token(name: &str) -> bool {
    let is_token_char = |byte: u8| byte.is_ascii_alphanumeric() || b"-.!%*_+`'~".contains(&byte);
    !name.is_empty() && name.bytes().all(is_token_char)
}

/// Validates `url` and `url_timeout_ms`, which let a webhook choose the targets of each call.
fn routing_webhook(check: &mut Validator, raw: &RawRoute) -> Option<RouteWebhook> {
    let millis = keys::route::URL_TIMEOUT_MS.value(check, raw);
    let url = url(keys::route::URL.given(raw), &mut check.problems)?;
    Some(RouteWebhook {
        url,
        timeout: Duration::from_millis(millis),
    })
}

/// Whether the target is the bindings of a registered user.
pub(super) fn is_registered(target: &str) -> bool {
    let user = target.strip_prefix(REGISTERED);
    user.is_some_and(|user| user.is_empty() || user.starts_with(':'))
}

/// Checks that a target is reachable, whatever its placeholders expand to.
fn check_target(target: &str) -> Result<(), String> {
    if is_registered(target) {
        return Ok(());
    }

    let sample = with_sample_values(target);
    let shown = target.escape_debug();
    let uri = Uri::parse(&sample).map_err(|_| {
        format!(
            "\"{shown}\" is not a valid SIP URI, e.g. sip:$1@192.0.2.10 or \
             sip:ivr@192.0.2.10:5080"
        )
    })?;

    if uri.user == Some("") {
        return Err(format!("\"{shown}\" has an empty user part"));
    }
    if uri.has_headers() {
        return Err(format!(
            "\"{shown}\" contains URI headers (`?`); use `headers.add` instead"
        ));
    }

    let host_has_placeholder = target
        .rsplit('@')
        .next()
        .is_some_and(|host| host.contains('$'));
    if uri.host.ip().is_some() || host_has_placeholder {
        return Ok(());
    }
    check_reachable(&uri).map_err(|reason| format!("\"{shown}\" cannot be reached: {reason}"))
}

/// Whether `b2bua` handles this route. `kind` is the node's default application.
pub(super) fn is_b2bua(route: &Route, kind: AppKind) -> bool {
    AppKind::B2bua.is_named(route.app.unwrap_or(kind.name()))
}

/// Returns an error for each `b2bua` route that has neither `to` nor `url`.
pub(super) fn missing_targets(raw_routes: &[RawRoute], app: &AppConfig) -> Vec<Problem> {
    raw_routes
        .iter()
        .zip(&app.routing.routes)
        .filter(|(_, route)| is_b2bua(route, app.kind))
        .filter(|(raw, _)| {
            keys::route::TO.given(raw).is_empty() && keys::route::URL.given(raw).is_none()
        })
        .map(|(raw, _)| raw.problem("`to` is missing, e.g. to = [\"sip:ivr@192.0.2.10\"]"))
        .collect()
}

/// Returns whether phones register at a server behind callring.
pub(super) fn has_pbx(routing: &RoutingConfig) -> bool {
    let registers = |route: &Route| route.matches.methods.contains(&Method::Register);
    routing.routes.iter().any(registers)
}

/// Returns an error for each `registered:` target that the registrar cannot serve.
pub(super) fn invalid_registered_targets(raw_routes: &[RawRoute], app: &AppConfig) -> Vec<Problem> {
    let has_pbx = has_pbx(&app.routing);
    let mut problems = Vec::new();

    for target in raw_routes.iter().flat_map(|raw| keys::route::TO.given(raw)) {
        // The target `registered`, without a user, also stands for the phones that have registered
        // at a PBX through callring. It needs no users then.
        let is_at_pbx = has_pbx && target.value == REGISTERED;
        if !is_registered(&target.value) || is_at_pbx {
            continue;
        }

        if app.users.is_none() {
            let text = if raw_routes
                .iter()
                .any(|raw| keys::route::AUTH.given(raw).is_some())
            {
                "no phone can register; add REGISTER to `method` of the route to the PBX"
            } else {
                "the registrar is not enabled; set users = \"FILE\" or `url` in [registrar]"
            };
            problems.push(target.problem(text));
        } else if let Err(text) = check_registered_domain(app, &target.value) {
            problems.push(target.problem(text));
        }
    }

    problems
}

/// Checks that a `registered:` target is in one of the registrar's domains.
pub(super) fn check_registered_domain(app: &AppConfig, target: &str) -> Result<(), String> {
    let users = app.users.as_ref().filter(|_| is_registered(target));
    let Some((users, (_, domain))) = users.zip(target.rsplit_once('@')) else {
        return Ok(());
    };

    let is_configured = users
        .domains
        .iter()
        .any(|configured| configured.eq_ignore_ascii_case(domain));
    if is_configured || domain.contains('$') {
        return Ok(());
    }
    Err(format!(
        "\"{}\" is not one of the `domains` in [registrar]: {}",
        domain.escape_debug(),
        users.domains.join(", ")
    ))
}

/// Returns a warning for each setting of a route that is valid but cannot have its intended effect.
pub(super) fn warnings(
    raw_routes: &[RawRoute],
    app: &AppConfig,
    sip: &[SipListener],
) -> Vec<String> {
    let mut warnings = Vec::new();
    for (raw, route) in raw_routes.iter().zip(&app.routing.routes) {
        if !is_b2bua(route, app.kind) {
            let app_name = route.app.unwrap_or(app.kind.name());
            warn_of_ignored_keys(raw, app_name, &mut warnings);
        }
        warn_of_missing_listeners(raw, route, sip, &mut warnings);

        for given in raw.matches.uri_patterns() {
            warnings.extend(pattern_lint::check(&given.value).map(|text| given.problem(text)));
        }
        if !route.matches.has_pattern() {
            warnings.extend(invalid_added_headers(raw, &route.matches));
        }
    }

    warnings.iter().map(Problem::to_string).collect()
}

/// Warns of the keys that only `b2bua` uses, in a route that leads to another application.
fn warn_of_ignored_keys(raw: &RawRoute, app_name: &str, warnings: &mut Vec<Problem>) {
    let ignored = [
        ("to", keys::route::TO.given(raw).first()),
        ("from", keys::route::FROM.given(raw)),
        ("to_header", keys::route::TO_HEADER.given(raw)),
    ];

    for (key, given) in ignored {
        if let Some(given) = given {
            warnings.push(given.problem(format!(
                "`{app_name}` handles this route and ignores `{key}`; remove `{key}`, or set \
                 app = \"b2bua\""
            )));
        }
    }
}

/// Warns of the targets whose transport has no listener.
fn warn_of_missing_listeners(
    raw: &RawRoute,
    route: &Route,
    sip: &[SipListener],
    warnings: &mut Vec<Problem>,
) {
    let listens = |name: &str| {
        sip.iter()
            .any(|listener| listener.transport.uri_name() == name)
    };

    if route.matches.methods.contains(&Method::Register)
        && !listens("udp")
        && let Some(target) = keys::route::TO
            .given(raw)
            .iter()
            .find(|target| !target.value.contains(";transport="))
    {
        warnings.push(target.problem("this server needs a udp:// listener"));
    }

    for name in ["tcp", "tls"].into_iter().filter(|name| !listens(name)) {
        let parameter = format!(";transport={name}");
        let target = keys::route::TO
            .given(raw)
            .iter()
            .find(|target| target.value.to_ascii_lowercase().contains(&parameter));
        if let Some(target) = target {
            let text = format!("calls to this target need a {name}:// listener");
            warnings.push(target.problem(text));
        }
    }
}

/// Returns an error if `b2bua` has no route, or would be an open relay. `exposed` is the address of
/// the first listener beyond loopback.
pub(super) fn check_b2bua(app: &AppConfig, exposed: Option<&str>) -> Option<String> {
    let routing = &app.routing;
    if !app.has_b2bua_route() {
        return Some(
            "b2bua has no route; add a [[route]] with a target, e.g. to = \
             [\"sip:ivr@192.0.2.10\"]"
                .to_owned(),
        );
    }

    let listener = exposed?;
    let has_callers = !routing.peers.is_empty() || routing.open || app.users.is_some();
    if has_callers {
        return None;
    }
    Some(format!(
        "b2bua on {listener} would be an open relay; add a [[peer]] with `sources`, or allow all \
         callers with --open"
    ))
}

/// Validates a route's `label` and `affinity`.
fn placement_rule(route: &RawRoute, problems: &mut Vec<Problem>) -> PlacementRule {
    let label = keys::route::LABEL.non_empty(route);
    let affinity = keys::route::AFFINITY.non_empty(route);

    if let Some(given) = affinity.filter(|given| !is_token(&given.value)) {
        problems.push(given.problem("expected a header name, e.g. From, To or X-Conference"));
    }
    if let Some(given) = label.filter(|given| given.value.contains(char::is_whitespace)) {
        problems.push(
            given.problem("a label cannot contain spaces; expected one of the `labels` in [node]"),
        );
    }

    PlacementRule {
        label: label.map(|given| given.value.clone()),
        affinity: affinity.map(|given| given.value.clone()),
    }
}
