//! Suggests a fix for the TOML syntax errors that come from other formats and from word processors.
//!
//! The parser's message rarely names such a mistake, so the offending line is matched against the
//! common ones. The first match gives the hint.

use super::duration;

/// Returns a fix for the error `message`, which the parser reported at the start of `rest`.
/// `before` is the part of the line that precedes it. Only durations are quoted in the fix, because
/// other values may be secrets.
pub(super) fn hint(message: &str, before: &str, rest: &str) -> Option<String> {
    let line = format!("{before}{rest}");
    let line = line.trim_ascii();
    // The line without its comment.
    let code = line.split('#').next().unwrap_or_default();

    // The error may be in the middle of a value, such as at the unit of `30s`. `value` is the part
    // from the error on, and `word` is the whole value.
    let value = rest.split(['#', ',', '}', ']']).next().unwrap_or_default();
    let value = value.trim();
    let word = before.rsplit(['=', ',', '[']).next().unwrap_or_default();
    let word = format!("{}{value}", word.trim_start());

    let fix = if message.contains("escape") {
        "a backslash starts an escape between double quotes; use single quotes, as in \
         '^sip:(\\d+)@'"
    } else if message.contains("duplicate") {
        if !line.starts_with('[') {
            return None;
        }
        "a table that can be repeated has double brackets, as in [[route]]"
    } else if code.contains(['“', '”', '„', '‘', '’']) {
        "replace the typographic quotes with \" or '"
    } else if code.contains(['\u{a0}', '\u{200b}', '\u{feff}']) {
        "this line has a no-break space or an invisible character; type it again"
    } else if [line, value]
        .iter()
        .any(|text| text.starts_with(';') || text.starts_with("//"))
    {
        "a comment begins with #"
    } else if line.starts_with("```") {
        "remove this Markdown code fence"
    } else if is_foreign_assignment(code) {
        "a setting has the form key = value"
    } else if let Some(boolean) = boolean(&word) {
        return Some(format!("write {boolean}, in lower case and without quotes"));
    } else if duration::nanos(&word).is_some() {
        return Some(format!("write a plain number, or \"{word}\" with quotes"));
    } else if before.contains('=') && is_bare_text(&word) {
        "put text between quotes, as in \"10.0.0.1:5060\""
    } else {
        return None;
    };

    Some(fix.to_owned())
}

/// Whether the line is `key: value` or `key => value`.
fn is_foreign_assignment(line: &str) -> bool {
    let after = line.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || c == '_');
    let operator = after.trim_start();
    after.len() < line.len() && (operator.starts_with(':') || operator.starts_with("=>"))
}

fn boolean(word: &str) -> Option<bool> {
    match &*word.to_ascii_lowercase() {
        "true" | "yes" | "on" => Some(true),
        "false" | "no" | "off" => Some(false),
        _ => None,
    }
}

/// Whether the value is an unquoted name, path or address.
fn is_bare_text(word: &str) -> bool {
    let is_text = word.contains(['/', ':']) || word.matches('.').count() > 1;
    !word.contains(['"', '\'']) && (is_text || word.starts_with(char::is_alphabetic))
}
