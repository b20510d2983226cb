//! Validates the `[[route]]` tables, and builds the routing table from them and the
//! peers.

mod methods;
mod pattern_lint;

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use callring_apps::b2bua::placement::PlacementRule;
use callring_apps::b2bua::routes::{Hook, Matches, REGISTERED, Route, Routes};
use callring_apps::b2bua::{AddressField, HeaderPolicy, accounts, is_reserved};
use callring_proto::app::Method;
use callring_proto::cluster::policy::ReplicateFrom;
use callring_proto::sip::{HeaderName, Uri};

use super::app::{AppConfig, AppKind};
use super::keywords;
use super::peer::{check_reachable, find_addresses, validate_peers};
use super::raw_peer::RawPeer;
use super::raw_route::RawRoute;
use crate::config_reader::{Problem, Sourced, in_range, pattern, url};

pub(super) use callring_apps::b2bua::template::with_sample_values as without_groups;

/// The largest `ring_timeout_s`: one hour, to allow for call queues.
const RING_TIMEOUT_S_MAX: u64 = 3_600;
/// The default `ring_timeout_s`.
const RING_TIMEOUT_S: u64 = 60;
/// The largest `url_timeout_ms`. Callers get no ringing while the webhook runs.
const URL_TIMEOUT_MS_MAX: u64 = 30_000;
/// The default `url_timeout_ms`.
const URL_TIMEOUT_MS: u64 = 2_000;
/// The largest value in a route's `weights`.
const WEIGHT_MAX: u16 = 1_000;
/// The longest `name` of a route, in characters.
const NAME_MAX: usize = 63;

/// The defaults for routes that do not override them.
#[derive(Clone, Copy, Debug)]
pub(super) struct RouteDefaults<'a> {
    /// All applications that a route can name.
    pub(super) apps: &'a [(&'a str, AppKind)],
    /// The node's default application.
    pub(super) app: AppKind,
    /// Whether `[replication]` sets `when`, which then overrides the application's default.
    pub(super) when: bool,
}

/// Validates the peers and routes.
pub(super) fn validate(
    peers: &[RawPeer],
    routes: &[RawRoute],
    defaults: RouteDefaults<'_>,
    problems: &mut Vec<Problem>,
) -> Routes {
    let drafts = peers;
    let mut peers = validate_peers(drafts, problems);
    let names: HashSet<&str> = peers.iter().map(|peer| peer.rules.name.as_str()).collect();
    let targets = routes.iter().flat_map(|route| &route.to);
    let routes: Vec<Route> = routes
        .iter()
        .map(|one| validate_route(one, &names, defaults, problems))
        .collect();
    find_addresses((drafts, &mut peers), &routes, problems);
    let by_name: HashMap<_, _> = peers.iter().map(|one| (&*one.rules.name, one)).collect();
    for target in targets {
        let plain = without_groups(&target.value);
        let is_foreign = |name: &&str| {
            let named = by_name.get(name).map(|peer| std::slice::from_ref(*peer));
            named.is_none_or(|named| accounts::peer_for_target(named, &plain).is_none())
        };
        if let Some(name) = accounts::split(&plain).1.filter(is_foreign) {
            let text = format!(
                "the target's host does not belong to a [[peer]] named \"{}\"",
                name.escape_debug()
            );
            problems.push(target.problem(text));
        }
    }
    Routes {
        routes,
        peers,
        open: false,
        asks: false,
        domains: Vec::new(),
    }
}

fn validate_route(
    draft: &RawRoute,
    peers: &HashSet<&str>,
    defaults: RouteDefaults<'_>,
    problems: &mut Vec<Problem>,
) -> Route {
    let [uri, to, from] = draft.patterns.each_ref();
    let app = choice(draft.app.as_ref(), defaults.apps, problems);
    let kind = app.unwrap_or(defaults.app);
    let bridges = kind != AppKind::Answer;
    let when = choice(draft.when.as_ref(), &keywords::WHEN, problems);
    // An application that bridges two legs has more to lose while one of them rings.
    let when = when.map(|when| when == ReplicateFrom::Early);
    let early =
        when.or((!defaults.when && app.is_some_and(|app| app != defaults.app)).then_some(bridges));
    if let Some(peer) = &draft.peer
        && !peers.contains(peer.value.as_str())
    {
        let text = format!("no [[peer]] is named \"{}\"", peer.value.escape_debug());
        problems.push(peer.problem(text));
    }
    let header = draft.header.as_ref().and_then(|given| {
        let Some((name, value)) = given.value.split_once(':') else {
            problems.push(given.problem("expected \"Name: pattern\""));
            return None;
        };
        let value = Sourced::new(value.trim().to_owned(), given.place.clone());
        Some((name.trim().to_owned(), pattern(Some(&value), problems)?))
    });
    let matches = Matches {
        uri: pattern(uri.as_ref(), problems),
        to: pattern(to.as_ref(), problems),
        from: pattern(from.as_ref(), problems),
        header,
        peer: draft.peer.as_ref().map(|peer| peer.value.clone()),
        methods: methods::validate(&draft.methods, kind, problems),
    };
    problems.extend(draft.name.as_ref().and_then(invalid_name));
    problems.extend(invalid_templates(draft, &matches));
    let seconds = draft.ring_timeout_s.as_ref();
    let seconds = in_range(seconds, RING_TIMEOUT_S_MAX, problems).map_or(RING_TIMEOUT_S, u64::from);
    Route {
        matches,
        to: Sourced::values(&draft.to),
        ring_timeout: Duration::from_secs(seconds),
        weights: weights(draft, problems),
        redirects: choice(draft.redirects.as_ref(), &keywords::REDIRECTS, problems)
            .unwrap_or_default(),
        rules: rules(draft, problems),
        ask: hook(draft, problems),
        app: app.map(AppKind::name),
        early,
        wish: placement_rule(draft, problems),
    }
}

fn invalid_name(name: &Sourced<String>) -> Option<Problem> {
    let text = &name.value;
    // A route without a name is reported by its number.
    let is_valid = text.chars().count() <= NAME_MAX
        && !text.contains(char::is_control)
        && !text.trim().bytes().all(|byte| byte.is_ascii_digit());
    let expected = format!("expected 1 to {NAME_MAX} printable characters, and not only digits");
    (!is_valid).then(|| name.problem(expected))
}

/// Returns an error for each target, address and added header that cannot be expanded as intended.
fn invalid_templates(draft: &RawRoute, matches: &Matches) -> Vec<Problem> {
    let written = draft.patterns.iter().chain([&draft.header]).flatten();
    let compiled = [&matches.uri, &matches.to, &matches.from]
        .into_iter()
        .flatten();
    if written.count() != compiled.count() + matches.header.iter().count() {
        return Vec::new(); // The groups of an invalid pattern are unknown.
    }
    let targets = draft.to.iter().map(|to| {
        let checked = matches.check_template(&to.value);
        (to, checked.and_then(|()| check_target(&to.value)))
    });
    let addresses = draft.addresses.iter().flatten();
    let addresses = addresses.map(|given| (given, matches.check_address(&given.value)));
    // Without a pattern, a header may contain a plain `$`, which only causes a warning.
    let [_, _, added] = &draft.headers;
    let added = added.iter().filter(|_| matches.has_pattern());
    let added = added.map(|given| (given, matches.check_template(&given.value)));
    let all = targets.chain(addresses).chain(added);
    all.filter_map(|(given, checked)| Some(given.problem(checked.err()?)))
        .collect()
}

fn choice<T: Copy>(
    given: Option<&Sourced<String>>,
    choices: &[(&str, T)],
    problems: &mut Vec<Problem>,
) -> Option<T> {
    let chosen = crate::config_reader::choice(given?, choices);
    chosen.map_err(|problem| problems.push(problem)).ok()
}

fn weights(draft: &RawRoute, problems: &mut Vec<Problem>) -> Vec<u16> {
    let Some(first) = draft.weights.first() else {
        return Vec::new();
    };
    let (weights, targets) = (draft.weights.len(), draft.to.len());
    if weights != targets {
        problems.push(first.problem(format!(
            "expected one weight per target, but `weights` has {weights} and `to` has {targets}"
        )));
    }
    let mut valid = Vec::new();
    for given in &draft.weights {
        match u16::try_from(given.value) {
            Ok(weight) if weight <= WEIGHT_MAX => valid.push(weight),
            _ => problems.push(given.problem(format!(
                "{} is out of range: 0 to {WEIGHT_MAX}",
                given.value
            ))),
        }
    }
    valid
}

fn rules(draft: &RawRoute, problems: &mut Vec<Problem>) -> HeaderPolicy {
    let [pass, drop, add] = draft.headers.each_ref();
    for given in pass.iter().chain(drop) {
        let name = given.value.strip_suffix('*').unwrap_or(&given.value);
        if !is_token(name) && given.value != "*" {
            let shown = given.value.escape_debug();
            problems.push(given.problem(format!(
                "\"{shown}\" is not a valid header name, e.g. X-Account or X-*"
            )));
        } else if is_reserved(name) {
            problems.push(given.problem(reserved(name)));
        }
    }
    let mut added = Vec::new();
    for given in add {
        let (name, value) = given.value.split_once(':').unwrap_or_default();
        let (name, value) = (name.trim(), value.trim());
        if !is_token(name) || value.is_empty() || value.contains(['\r', '\n', '\0']) {
            problems.push(given.problem("expected \"Name: value\" on one line"));
        } else if is_reserved(name) {
            problems.push(given.problem(reserved(name)));
        } else {
            added.push((name.to_owned(), value.to_owned()));
        }
    }
    let mut policy = HeaderPolicy {
        pass: Sourced::values(pass),
        drop: Sourced::values(drop),
        add: added,
    };
    let fields = [AddressField::From, AddressField::To];
    for (field, given) in fields.into_iter().zip(&draft.addresses) {
        if let Some(given) = given {
            policy.set_address(field, &given.value);
        }
    }
    policy
}

fn reserved(name: &str) -> String {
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
    let fits = |byte: u8| byte.is_ascii_alphanumeric() || b"-.!%*_+`'~".contains(&byte);
    !name.is_empty() && name.bytes().all(fits)
}

fn hook(draft: &RawRoute, problems: &mut Vec<Problem>) -> Option<Hook> {
    let millis = draft.url_timeout_ms.as_ref();
    let millis = in_range(millis, URL_TIMEOUT_MS_MAX, problems).map_or(URL_TIMEOUT_MS, u64::from);
    let url = url(draft.url.as_ref(), problems)?;
    Some(Hook {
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
    let plain = without_groups(target);
    let shown = target.escape_debug();
    let uri = Uri::parse(&plain).map_err(|_| {
        format!(
            "\"{shown}\" is not a valid SIP URI, e.g. sip:$1@192.0.2.10 or \
             sip:ivr@192.0.2.10:5080"
        )
    })?;
    let named = target
        .rsplit('@')
        .next()
        .is_some_and(|host| host.contains('$'));
    if uri.user == Some("") {
        return Err(format!("\"{shown}\" has an empty user part"));
    }
    if uri.has_headers() {
        return Err(format!(
            "\"{shown}\" contains URI headers (`?`); use `headers.add` instead"
        ));
    }
    let reachable = if uri.host.ip().is_none() && !named {
        check_reachable(&uri)
    } else {
        Ok(())
    };
    reachable.map_err(|reason| format!("\"{shown}\" cannot be reached: {reason}"))
}

/// Whether `b2bua` handles this route.
pub(super) fn is_bridged(route: &Route, kind: AppKind) -> bool {
    AppKind::B2bua.is_named(route.app.unwrap_or(kind.name()))
}

/// Returns an error for each `b2bua` route that has neither `to` nor `url`.
pub(super) fn missing_targets(drafts: &[RawRoute], app: &AppConfig) -> Vec<Problem> {
    let bridged = drafts.iter().zip(&app.routes.routes);
    let bridged = bridged.filter(|(_, route)| is_bridged(route, app.kind));
    bridged
        .filter(|(draft, _)| draft.to.is_empty() && draft.url.is_none())
        .map(|(draft, _)| draft.problem("`to` is missing, e.g. to = [\"sip:ivr@192.0.2.10\"]"))
        .collect()
}

/// Returns whether phones register at a server behind callring.
pub(super) fn has_pbx(routes: &Routes) -> bool {
    let registers = |route: &Route| route.matches.methods.contains(&Method::Register);
    routes.routes.iter().any(registers)
}

/// Returns an error for each `registered:` target that the registrar cannot serve.
pub(super) fn invalid_registered_targets(drafts: &[RawRoute], app: &AppConfig) -> Vec<Problem> {
    let targets = drafts.iter().flat_map(|draft| &draft.to);
    // The plain target also stands for the phones that have registered at a PBX.
    let has_pbx = has_pbx(&app.routes);
    let targets = targets.filter(|to| is_registered(&to.value));
    let targets = targets.filter(|to| !(has_pbx && to.value == REGISTERED));
    let errors = targets.filter_map(|to| {
        let Some(users) = &app.users else {
            let text = if drafts.iter().any(|one| one.options.auth.is_some()) {
                "no phone can register; add REGISTER to `method` of the route to the PBX"
            } else {
                "the registrar is not enabled; set users = \"FILE\" or `url` in [registrar]"
            };
            return Some(to.problem(text));
        };
        let (_, domain) = to.value.rsplit_once('@')?;
        let known = |one: &String| one.eq_ignore_ascii_case(domain);
        let fits = domain.contains('$') || users.domains.iter().any(known);
        let (domain, ours) = (domain.escape_debug(), users.domains.join(", "));
        let text = format!("\"{domain}\" is not one of the `domains` in [registrar]: {ours}");
        (!fits).then(|| to.problem(text))
    });
    errors.collect()
}

/// Returns a warning for each setting of a route that is valid but cannot have its intended effect.
pub(super) fn warnings(
    drafts: &[RawRoute],
    app: &AppConfig,
    sip: &[crate::runtime::SipListener],
) -> Vec<String> {
    let listens = |name: &str| sip.iter().any(|one| one.transport.uri_name() == name);
    let mut warnings = Vec::new();
    for (draft, route) in drafts.iter().zip(&app.routes.routes) {
        let [from, to_header] = draft.addresses.each_ref().map(Option::as_ref);
        let given = [
            ("to", draft.to.first()),
            ("from", from),
            ("to_header", to_header),
        ];
        let ignored = given.into_iter().filter(|_| !is_bridged(route, app.kind));
        warnings.extend(ignored.filter_map(|(key, given)| {
            let name = route.app.unwrap_or(app.kind.name());
            Some(given?.problem(format!(
                "`{name}` handles this route and ignores `{key}`; remove `{key}`, or set app = \
                 \"b2bua\""
            )))
        }));
        let is_plain = |to: &&Sourced<String>| !to.value.contains(";transport=");
        let registers = route.matches.methods.contains(&Method::Register);
        let given = draft
            .to
            .iter()
            .find(is_plain)
            .filter(|_| registers && !listens("udp"));
        warnings.extend(given.map(|given| given.problem("this server needs a udp:// listener")));
        for name in ["tcp", "tls"].into_iter().filter(|name| !listens(name)) {
            let parameter = format!(";transport={name}");
            let mut targets = draft.to.iter();
            let given = targets.find(|one| one.value.to_ascii_lowercase().contains(&parameter));
            let text = || format!("calls to this target need a {name}:// listener");
            warnings.extend(given.map(|given| given.problem(text())));
        }
        for given in draft.patterns.iter().flatten() {
            warnings.extend(pattern_lint::check(&given.value).map(|text| given.problem(text)));
        }
        let [_, _, added] = &draft.headers;
        for given in added.iter().filter(|_| !route.matches.has_pattern()) {
            let checked = route.matches.check_template(&given.value);
            warnings.extend(checked.err().map(|text| given.problem(text)));
        }
    }
    warnings.iter().map(Problem::to_string).collect()
}

/// Returns an error if `b2bua` has no route, or would be an open relay.
pub(super) fn check_b2bua(app: &AppConfig, exposed: Option<&str>) -> Option<String> {
    let routes = &app.routes;
    if !routes
        .routes
        .iter()
        .any(|route| is_bridged(route, app.kind))
    {
        return Some(
            "b2bua has no route; add a [[route]] with a target, e.g. to = \
             [\"sip:ivr@192.0.2.10\"]"
                .to_owned(),
        );
    }
    let listener = exposed.filter(|_| routes.peers.is_empty() && !routes.open && !routes.asks)?;
    Some(format!(
        "b2bua on {listener} would be an open relay; add a [[peer]] with `sources`, or allow all \
         callers with --open"
    ))
}

/// Validates a route's `label` and `affinity`.
fn placement_rule(route: &RawRoute, problems: &mut Vec<Problem>) -> PlacementRule {
    let is_set = |given: &&Sourced<String>| !given.value.is_empty();
    let [label, affinity] = route
        .placement
        .each_ref()
        .map(|one| one.as_ref().filter(is_set));
    if let Some(given) = affinity.filter(|given| !is_token(&given.value)) {
        problems.push(given.problem("expected a header name, e.g. From, To or X-Conference"));
    }
    if let Some(given) = label.filter(|given| given.value.contains(char::is_whitespace)) {
        problems.push(
            given.problem("a label cannot contain spaces; expected one of the `labels` in [node]"),
        );
    }
    let [label, affinity] = [label, affinity].map(|given| Some(given?.value.clone()));
    PlacementRule { label, affinity }
}
