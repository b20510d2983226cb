//! Recognises `dial_to` patterns that do not restrict the host. Those regular expressions limit the
//! URIs that an application may dial.
//!
//! It derives texts that a pattern matches, puts another host into them, and applies the pattern
//! again. Each warning therefore names a URI that the pattern wrongly allows. An unusual pattern
//! may leave the host open and still get no warning.

use callring_proto::sip::Uri;
use regex_lite::Regex;
use regex_syntax::ParserBuilder;
use regex_syntax::hir::{Class, Hir, HirKind};

/// Hosts that no pattern means to allow (RFC 2606, RFC 5771).
const OTHER_HOSTS: [&str; 2] = ["other.invalid", "233.252.0.77"];
/// What can precede the match of a pattern without `^`.
const STARTS: [&str; 4] = ["", "sip:", "sip:1", "sip:1@"];
/// The ways to put a host into a URI.
const INSERTIONS: [&str; 6] = [
    "HOST",
    "@HOST",
    ".HOST",
    "HOST;x=",
    "@HOST;x=",
    ";maddr=HOST",
];
const SAMPLES_MAX: usize = 64;

/// Returns a warning with a remedy if `pattern` allows a host that it does not name.
pub(crate) fn check(pattern: &Regex) -> Option<String> {
    // Like `regex_lite`, which applies the pattern, this parser supports classes and case only in
    // ASCII.
    let mut parser = ParserBuilder::new().unicode(false).utf8(false).build();
    let samples = samples(&parser.parse(pattern.as_str()).ok()?);

    let mut targets = samples.iter().flat_map(|sample| with_other_hosts(sample));
    let target = targets.find(|target| targets_other_host(target) && pattern.is_match(target))?;
    Some(format!(
        "this pattern allows any host, as in {target}; end it with `@`, the host and `$`, as in \
         '^sip:\\+49\\d+@trunk\\.example\\.com$'"
    ))
}

/// Returns texts that an expression matches, which together use each of its alternatives. The
/// parser has limited the depth of nesting.
fn samples(hir: &Hir) -> Vec<String> {
    match hir.kind() {
        HirKind::Empty | HirKind::Look(_) => vec![String::new()],
        HirKind::Literal(literal) => vec![String::from_utf8_lossy(&literal.0).into_owned()],
        HirKind::Class(class) => vec![member_of(class).into_iter().collect()],
        HirKind::Capture(group) => samples(&group.sub),
        HirKind::Alternation(all) => all.iter().flat_map(samples).take(SAMPLES_MAX).collect(),
        HirKind::Repetition(repetition) => {
            let count = repetition.min.max(1) as usize;
            let present = samples(&repetition.sub)
                .into_iter()
                .map(|text| text.repeat(count));
            present
                .chain((repetition.min == 0).then(String::new))
                .collect()
        }
        HirKind::Concat(all) => {
            let parts = Vec::from_iter(all.iter().map(samples));
            let count = parts.iter().map(Vec::len).max().unwrap_or(1);
            let sample = |at: usize| parts.iter().map(|part| &*part[at % part.len()]).collect();
            (0..count).map(sample).collect()
        }
    }
}

/// Returns a printable character of a class, preferably one that is valid anywhere in a URI.
fn member_of(class: &Class) -> Option<char> {
    let class = match class {
        Class::Bytes(class) => class.clone(),
        Class::Unicode(class) => class.to_byte_class()?,
    };

    let is_member = |byte: &u8| {
        class
            .iter()
            .any(|range| (range.start()..=range.end()).contains(byte))
    };
    let mut candidates = (b'1'..=b'9').chain(b'a'..=b'z').chain(b'!'..=b'~');
    candidates.find(is_member).map(char::from)
}

/// Returns variants of a sample that have another host at its end or after a delimiter.
fn with_other_hosts(sample: &str) -> Vec<String> {
    let insertions = OTHER_HOSTS.map(|host| INSERTIONS.map(|text| text.replace("HOST", host)));
    let mut variants = Vec::new();
    for start in STARTS {
        let text = format!("{start}{sample}");
        let after_delimiters = text.rmatch_indices([':', '@']).map(|(at, _)| at + 1);
        for at in [text.len()].into_iter().chain(after_delimiters) {
            let (before, after) = text.split_at(at);
            let after_host = after.trim_start_matches(|letter| !matches!(letter, ':' | ';'));
            for insertion in insertions.as_flattened() {
                let ends = [after_host, after];
                variants.extend(ends.map(|end| format!("{before}{insertion}{end}")));
            }
        }
    }
    variants
}

fn targets_other_host(target: &str) -> bool {
    let is_other = |uri: Uri<'_>| {
        let host = uri.param("maddr").unwrap_or(uri.host.as_str()); // RFC 3263 4
        uri.is_sip() && OTHER_HOSTS.iter().any(|other| host.ends_with(other))
    };
    // No pattern allows a target with a second `@`.
    target.matches('@').count() <= 1 && Uri::parse(target).is_ok_and(is_other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pattern_that_leaves_the_host_open_gets_a_warning() {
        let patterns = r"^sip:\+49 ^sip:\+49\d+@ \+49 .* ^sip: ^sip:\d{3}@.*$ ^sip:1@[^@]+$
                         @carrier\.example ^sip:1@10\.0\.0\.\d+ ^sip:1@10\.0\. carrier\.example$
                         ^sip:1@.*\.example\.com$ ^sip:1@[\d.]+:5060$ ^sip:1@h$|^sips:2
                         ^sip:1@h(;.*)?$ ^sip:1(@h)? (?i)^SIP:1 registered: @h\b ^sip:\+49.*$
                         ;transport=tls$";
        for pattern in patterns.split_whitespace().chain([""]) {
            assert!(check(&Regex::new(pattern).unwrap()).is_some(), "{pattern}");
        }
    }

    #[test]
    fn pattern_that_names_its_hosts_gets_none() {
        let patterns = r"^sip:\+49\d+@trunk\.example\.com$ ^sip:[^@]+@10\.0\.0\.\d+$ ^registered:
                         @carrier\.example$ ^sips?:.*@(a|b)(:\d+)?(;transport=tls)?$ ^tel:\+49
                         ^sip:1@[a-z]+\.example\.com$ ^sip:1@\[fd00::1\]$ ^(registered:|sip:1@h$)";
        for pattern in patterns.split_whitespace() {
            assert_eq!(check(&Regex::new(pattern).unwrap()), None, "{pattern}");
        }
    }
}
