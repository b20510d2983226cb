//! Converts TwiML's names for the parties of a call into the arguments of a `dial` command.
//!
//! A party is a telephone number, a SIP URI or a *client*, which is a user of callring's registrar.
//! The text may come from a visitor of the application, so it is checked for anything that would
//! add a host, parameters or headers to the URI.

use serde_json::{Map, Value};
use url::form_urlencoded;

use crate::document::Element;
use crate::interpreter::Settings;
use crate::webhook::Params;

/// The placeholder host in the URI of a caller ID that is only a number. The `dial` command
/// replaces it with the host of its first target, whether or not that comes from a route.
const NO_HOST: &str = "callring.invalid";
/// The characters with which a user name could add a password, a host, parameters or headers.
const URI_DELIMITERS: [char; 4] = [':', '@', ';', '?'];

/// Returns the From URI for a caller ID, which is a number, `client:NAME` or a SIP URI.
pub(crate) fn caller_uri(settings: &Settings, id: &str) -> Result<String, String> {
    let user = settings
        .number(id)
        .unwrap_or_else(|| id.trim_start_matches("client:").to_owned());
    let is_plain =
        |character: char| character.is_ascii_alphanumeric() || "+-_.".contains(character);

    match id.split_once(':') {
        Some(("sip" | "sips", _)) if is_uri(id) && !id.contains('?') => Ok(id.to_owned()),
        Some(("client", _)) if user.chars().all(is_plain) => Ok(format!(
            "sip:{user}@{}",
            settings.domain.as_deref().unwrap_or(NO_HOST)
        )),
        None if !user.is_empty() && user.chars().all(is_plain) => {
            Ok(format!("sip:{user}@{NO_HOST}"))
        }
        _ => Err(format!(
            "the caller ID {id:?} is not a number, a client or a SIP URI without headers"
        )),
    }
}

/// Returns whether the text has only characters that are safe between the angle brackets of a SIP
/// header. The URI's syntax is not checked.
pub(crate) fn is_uri(text: &str) -> bool {
    text.chars()
        .all(|character| character.is_ascii_graphic() && !"<>\"".contains(character))
}

/// Returns whether this is an `X-` header or User-to-User, which carry only application data.
pub(crate) fn is_custom_header(name: &str) -> bool {
    name.starts_with("x-") || name.starts_with("X-") || name.eq_ignore_ascii_case("user-to-user")
}

/// Returns the text before a `?`, and the decoded pairs after it. A `+` is not a space.
fn split_query(text: &str) -> (&str, Params) {
    let (start, query) = text.split_once('?').unwrap_or((text, ""));
    let query = query.replace('+', "%2B");
    let pairs = form_urlencoded::parse(query.as_bytes()).into_owned();
    (start, pairs.collect())
}

/// The party that a `Number`, `Sip` or `Client` element, or the REST API, dials.
pub(crate) struct Destination {
    /// The value of the parameter `To` in requests to the application.
    pub(crate) name: String,
    /// The `to` and `headers` of a `dial` command.
    pub(crate) target: String,
    pub(crate) headers: Map<String, Value>,
}

impl Destination {
    fn number(settings: &Settings, text: &str) -> Result<Self, String> {
        let name = settings
            .number(text)
            .ok_or_else(|| format!("{text:?} is not a number"))?;
        Ok(Self {
            target: format!("route:{name}"),
            name,
            headers: Map::new(),
        })
    }

    /// Each parameter becomes an `X-` header.
    fn client(settings: &Settings, user: &str, parameters: Params) -> Result<Self, String> {
        let domain = settings
            .domain
            .as_ref()
            .ok_or("a client needs a [registrar] with `domains`")?;
        if user.is_empty() || !is_uri(user) || user.contains(URI_DELIMITERS) {
            return Err(format!("{user:?} is not the name of a client"));
        }

        let header = |(name, value)| (format!("X-{name}"), Value::String(value));
        Ok(Self {
            name: format!("client:{user}"),
            target: format!("registered:{user}@{domain}"),
            headers: parameters.into_iter().map(header).collect(),
        })
    }

    /// Reads a SIP URI with optional headers after a `?`.
    fn sip(text: &str) -> Result<Self, String> {
        let (uri, headers) = split_query(text);
        if !is_uri(uri) {
            return Err(format!("{uri:?} is not a SIP URI"));
        }

        let header = |(name, value)| (name, Value::String(value));
        Ok(Self {
            name: uri.to_owned(),
            target: uri.to_owned(),
            headers: headers.into_iter().map(header).collect(),
        })
    }

    /// Reads the REST API's `To`: a number, `client:NAME` or a SIP URI.
    pub(crate) fn parse(settings: &Settings, text: &str) -> Result<Self, String> {
        let destination = match text.split_once(':') {
            Some(("sip" | "sips", _)) => Self::sip(text)?,
            Some(("client", rest)) => {
                let (user, parameters) = split_query(rest);
                Self::client(settings, user, parameters)?
            }
            _ => {
                Self::number(settings, text).map_err(|reason| reason + ", a client or a SIP URI")?
            }
        };

        // An application may pass on a visitor's input as `To`, expecting a number. The visitor
        // could enter a SIP URI with headers instead, so only headers for application data are
        // allowed.
        match destination
            .headers
            .keys()
            .find(|name| !is_custom_header(name))
        {
            Some(name) => Err(format!("{name:?} is not an X- header or User-to-User")),
            None => Ok(destination),
        }
    }

    /// Reads a `Number`, `Sip` or `Client` element. The element's name selects the kind of
    /// destination, whatever its text looks like.
    pub(crate) fn of(settings: &Settings, noun: &Element) -> Result<Self, String> {
        match &*noun.name {
            "Sip" => Self::sip(&noun.text),
            "Client" => {
                let parameters = noun
                    .parameters()
                    .into_iter()
                    .map(|(name, value)| (name.into(), value.into()))
                    .collect();
                Self::client(settings, &noun.text, parameters)
            }
            _ => Self::number(settings, &noun.text),
        }
    }
}
