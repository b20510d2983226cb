//! Validates `method` in a route's `match`.

use callring_proto::app::Method;
use callring_runtime::config_reader::{Problem, Sourced};

use crate::config::app::AppKind;

/// The methods that a route can match.
const ROUTED: [(&str, Method); 7] = [
    ("INVITE", Method::Invite),
    ("MESSAGE", Method::Message),
    ("NOTIFY", Method::Notify),
    ("OPTIONS", Method::Options),
    ("PUBLISH", Method::Publish),
    ("REGISTER", Method::Register),
    ("SUBSCRIBE", Method::Subscribe),
];

/// Returns the methods that a route matches: those in `match`, or else its application's default.
pub(super) fn validate(
    given: &[Sourced<String>],
    kind: AppKind,
    problems: &mut Vec<Problem>,
) -> Vec<Method> {
    if given.is_empty() {
        return match kind {
            AppKind::Remote(_) => vec![Method::Invite],
            AppKind::B2bua => vec![Method::Invite, Method::Message],
            AppKind::Answer => vec![Method::Invite, Method::Subscribe],
        };
    }

    let mut methods = Vec::new();
    for name in given {
        match parse(&name.value, kind) {
            Ok(method) => methods.push(method),
            Err(text) => problems.push(name.problem(text)),
        }
    }
    methods
}

/// Parses a method, and checks that the application `kind` handles it.
fn parse(name: &str, kind: AppKind) -> Result<Method, String> {
    let method = ROUTED
        .into_iter()
        .find(|(routed_name, _)| *routed_name == name)
        .map(|(_, method)| method);

    if let AppKind::Remote(app) = kind
        && method != Some(Method::Invite)
    {
        return Err(format!("the application {app} handles only INVITE"));
    }

    match method {
        Some(method @ (Method::Invite | Method::Subscribe)) => Ok(method),
        Some(method) if kind == AppKind::B2bua => Ok(method),
        Some(_) => Err(format!(
            "answer does not handle {name}; set app = \"b2bua\" on this route"
        )),
        None => Err(format!(
            "\"{}\" cannot be routed; expected one of {}, or a list of them",
            name.escape_debug(),
            ROUTED.map(|(name, _)| name).join(", ")
        )),
    }
}
