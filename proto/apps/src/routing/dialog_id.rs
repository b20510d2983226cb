//! Parses and rewrites the dialog IDs in Replaces, Join and Refer-To (RFC 3891, 3911).
//!
//! A dialog ID is a Call-ID and two tags. Each leg of a B2BUA has its own, so an ID that is valid
//! on one leg must be translated before it is forwarded on the other. `dialog_lookup` finds the
//! translation, and this module applies it.

use callring_app::Message;
use callring_sip::NameAddr;
use callring_sip::uri::{escape, unescape};
use serde::{Deserialize, Serialize};

use crate::common::{Fields, is_among};

/// The header fields whose value is a dialog ID.
const FIELDS: [&str; 2] = ["Replaces", "Join"];
/// The header field that a transferor may pass to the target (RFC 7433 4.1).
pub(crate) const USER_TO_USER: &str = "User-to-User";
/// The characters that need no escaping in a URI header (RFC 3261 25.1, hnv-unreserved).
const HNV_UNRESERVED: &[u8] = b"-_.!~*'()[]/?:+$";

/// A dialog ID in the syntax of `Replaces` (RFC 3891 6.1).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DialogRef {
    pub(crate) call_id: String,
    pub(crate) to_tag: String,
    pub(crate) from_tag: String,
    /// Other parameters, each with its leading semicolon.
    #[serde(default, rename = "rest")]
    pub(crate) other_params: String,
}

/// A dialog's ID as its remote UA knows it, and the route to that UA.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DialogLocation {
    /// The dialog's ID.
    pub(crate) name: DialogRef,
    /// Request-URI.
    pub(crate) target: String,
    /// Route values.
    pub(crate) routes: Vec<String>,
}

impl DialogRef {
    fn parse(value: &str) -> Option<Self> {
        let mut parts = value.split(';');
        let call_id = parts.next()?.trim().to_owned();
        let mut name = Self {
            call_id,
            ..Self::default()
        };

        for part in parts.map(str::trim) {
            let param = part.split_once('=');
            match param.map(|(key, value)| (key.trim(), value.trim())) {
                Some((key, tag)) if key.eq_ignore_ascii_case("to-tag") => name.to_tag = tag.into(),
                Some((key, tag)) if key.eq_ignore_ascii_case("from-tag") => {
                    name.from_tag = tag.into();
                }
                _ => name.other_params += &format!(";{part}"),
            }
        }

        Some(name)
    }

    /// Returns the ID as the value of a Replaces or Join field.
    pub(crate) fn text(&self) -> String {
        let Self {
            call_id,
            to_tag,
            from_tag,
            other_params,
        } = self;
        format!("{call_id};to-tag={to_tag};from-tag={from_tag}{other_params}")
    }

    pub(crate) fn is_early_only(&self) -> bool {
        self.other_params
            .split(';')
            .any(|param| is_among(param, &["early-only"]))
    }

    /// Returns the dialog ID in the request's Replaces, Join or Refer-To, if any.
    pub(crate) fn named_by(request: &Message) -> Option<Self> {
        if let Some(value) = FIELDS.iter().find_map(|name| request.header_named(name)) {
            return Self::parse(value);
        }

        let (_, dialog) = dialog_in_refer_to(request.header_named("Refer-To")?)?;
        Some(dialog)
    }
}

/// Returns whether the request has Replaces, itself or in its Refer-To, and not only Join.
pub(crate) fn has_replaces(request: &Message) -> bool {
    request.header_named("Replaces").is_some() || !refer_to_fields(request, "Replaces").is_empty()
}

/// Returns the header fields with this name in the URI of a request's Refer-To.
pub(crate) fn refer_to_fields(request: &Message, name: &str) -> Fields {
    let Some(Ok(refer_to)) = request.header_named("Refer-To").map(NameAddr::parse) else {
        return Vec::new();
    };

    refer_to
        .uri
        .headers()
        .filter(|(key, _)| is_among(key, &[name]))
        .map(|(_, value)| (name.to_owned(), unescape(value).to_string()))
        .collect()
}

/// Finds a dialog ID in the headers of a Refer-To URI. Returns its raw text and its parsed form.
fn dialog_in_refer_to(refer_to: &str) -> Option<(String, DialogRef)> {
    let uri = NameAddr::parse(refer_to).ok()?.uri;
    let (key, value) = uri.headers().find(|(key, _)| is_among(key, &FIELDS))?;
    let dialog = DialogRef::parse(&unescape(value))?;
    Some((format!("{key}={value}"), dialog))
}

/// Rewrites the dialog IDs in forwarded header fields to the ID that the recipient knows.
pub(crate) fn rewrite_dialog_ids(mut fields: Fields, dialog: &DialogLocation) -> Fields {
    for (key, value) in &mut fields {
        if is_among(key, &FIELDS) {
            *value = dialog.name.text();
        } else if is_among(key, &["Refer-To", "r"])
            && let Some((old, _)) = dialog_in_refer_to(value)
        {
            let field = old.split('=').next().unwrap_or_default();
            let id = escape(&dialog.name.text(), HNV_UNRESERVED);
            *value = value.replacen(&old, &format!("{field}={id}"), 1);
        }
    }
    fields
}
