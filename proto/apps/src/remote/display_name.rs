//! Converts between plain text and the display names of SIP addresses (RFC 3261 25.1).

use callring_sip::NameAddr;

use crate::common::uri_of;

/// Returns the display name of a name-addr as plain text, if it has one.
pub(super) fn display_name(address: &str) -> Option<String> {
    let mut escaped = NameAddr::parse(address).ok()?.display?.chars();
    let mut name = String::new();
    while let Some(next) = escaped.next() {
        name.extend(if next == '\\' {
            escaped.next()
        } else {
            Some(next)
        });
    }

    name.retain(|character| !character.is_control());
    (!name.is_empty()).then_some(name)
}

/// Returns the URI of `address` with this display name, or with none if it is empty. `name` must
/// have no control characters.
pub(super) fn with_display_name(address: &str, name: &str) -> String {
    let uri = uri_of(address);
    let name = name.replace('\\', r"\\");
    if name.is_empty() {
        format!("<{uri}>")
    } else {
        format!(r#""{}" <{uri}>"#, name.replace('"', r#"\""#))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_text_round_trips_and_cannot_change_the_uri() {
        for name in ["Jane", r#"a" <sip:evil@x>;x=""#, r"back\", "Zoë, Dr."] {
            let address = with_display_name("Old <sip:a@b>", name);
            assert_eq!(display_name(&address).as_deref(), Some(name));
            assert_eq!(uri_of(&address), "sip:a@b");
        }
        assert_eq!(with_display_name("Old <sip:a@b>", ""), "<sip:a@b>");
        assert_eq!(display_name(r#""" <sip:a@b>"#), None);
    }
}
