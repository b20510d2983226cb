//! Locates the SDP in a message body, which may be multipart and also carry location, ISUP or
//! metadata (RFC 5621 3, RFC 2046 5.1).
//!
//! A multipart body is a series of *parts*, separated by *delimiter* lines that consist of `--` and
//! the `boundary` parameter of the Content-Type. A part has header fields, an empty line and its
//! content, which may itself be multipart. The content of parts other than the SDP is not modified.

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;

/// The start of a multipart media type.
const MULTIPART: &str = "multipart/";
/// The maximum nesting depth of multipart bodies.
const DEPTH_MAX: u8 = 3;

/// The start of every boundary that we generate.
const BOUNDARY_PREFIX: &str = "part";
/// The maximum length of a boundary (RFC 2046 5.1.1).
const BOUNDARY_MAX: usize = 70;
/// The number of hex digits in a numbered boundary.
const BOUNDARY_DIGITS: usize = 8;

/// Returns the byte range of the SDP in a body. Runs in linear time.
#[must_use]
pub fn find_sdp(content_type: &str, body: &[u8]) -> Option<Range<usize>> {
    search(content_type, body, DEPTH_MAX)
}

/// Replaces a body's SDP with the result of `change` and keeps all other bytes. Returns `None` if
/// there is no SDP.
#[must_use]
pub fn map_sdp(
    content_type: &str,
    body: &[u8],
    change: impl FnOnce(&[u8]) -> Bytes,
) -> Option<Bytes> {
    let range = find_sdp(content_type, body)?;
    let (before, rest) = body.split_at_checked(range.start)?;
    let (sdp, after) = rest.split_at_checked(range.len())?;

    let new_sdp = change(sdp);
    if before.is_empty() && after.is_empty() {
        return Some(new_sdp);
    }
    Some(Bytes::from([before, &new_sdp, after].concat()))
}

/// Returns the Content-Type and body for the SDP, as `multipart/mixed` if there is other content.
#[must_use]
pub fn combine_with_sdp(sdp: Bytes, others: Option<(String, Bytes)>) -> (String, Bytes) {
    let Some((content_type, body)) = others else {
        return ("application/sdp".to_owned(), sdp);
    };

    let boundary = unused_boundary(&[&sdp, &body]);

    let mut multipart = Vec::new();
    for (content_type, content) in [("application/sdp", &sdp), (content_type.as_str(), &body)] {
        let head = format!("--{boundary}\r\nContent-Type: {content_type}\r\n\r\n");
        multipart.extend_from_slice(head.as_bytes());
        multipart.extend_from_slice(content);
        multipart.extend_from_slice(b"\r\n");
    }
    multipart.extend_from_slice(format!("--{boundary}--\r\n").as_bytes());

    let content_type = format!("multipart/mixed;boundary=\"{boundary}\"");
    (content_type, multipart.into())
}

/// Returns a boundary that occurs in none of `contents`: the prefix with as few dashes as possible
/// or, if that would be too long, with a number.
fn unused_boundary(contents: &[&[u8]]) -> String {
    let suffixes = || {
        contents
            .iter()
            .flat_map(|content| after_each_prefix(content))
    };

    let dashes = suffixes()
        .map(|suffix| suffix.iter().take_while(|byte| **byte == b'-').count())
        .max()
        .map_or(0, |longest| longest.saturating_add(1));
    if BOUNDARY_PREFIX.len().saturating_add(dashes) <= BOUNDARY_MAX {
        return format!("{BOUNDARY_PREFIX}{}", "-".repeat(dashes));
    }

    // Each occurrence of the prefix rules out at most one number, so the search ends early.
    let used: BTreeSet<&[u8]> = suffixes()
        .filter_map(|suffix| suffix.get(..BOUNDARY_DIGITS))
        .collect();
    let number = (0..=u32::MAX)
        .map(|number| format!("{number:0BOUNDARY_DIGITS$x}"))
        .find(|number| !used.contains(number.as_bytes()))
        .unwrap_or_default();
    format!("{BOUNDARY_PREFIX}{number}")
}

/// Returns the rest of `content` after each occurrence of [`BOUNDARY_PREFIX`].
fn after_each_prefix(content: &[u8]) -> impl Iterator<Item = &[u8]> {
    (0..content.len()).filter_map(|start| {
        content
            .get(start..)?
            .strip_prefix(BOUNDARY_PREFIX.as_bytes())
    })
}

/// Returns the Content-Type and content of the single part besides the SDP, or `None` if the body
/// is plain SDP. A body with no SDP, or a multipart body with no or several other parts, is
/// returned whole.
///
/// A part without a Content-Type gets the default type. The result is `None` if the part has no
/// content because it lacks the empty line after its header fields.
#[must_use]
pub fn strip_sdp(content_type: &str, body: &Bytes) -> Option<(String, Bytes)> {
    let whole = (content_type.to_owned(), body.clone());
    let Some(sdp) = find_sdp(content_type, body) else {
        return Some(whole);
    };
    if sdp.len() == body.len() {
        return None;
    }

    let boundary = boundary(content_type)?;
    let mut others = parts(boundary.as_bytes(), body).filter(|part| !part.contains(&sdp.start));
    let (Some(part), None) = (others.next(), others.next()) else {
        return Some(whole);
    };

    let part = Part::parse(body, part)?;
    let part_type = part
        .content_type
        .unwrap_or_else(|| default_part_type(content_type).to_owned());
    Some((part_type, body.slice(part.content)))
}

/// The type of a part without a Content-Type, in a multipart body with this Content-Type (RFC 2046
/// 5.1, 5.1.5).
fn default_part_type(content_type: &str) -> &'static str {
    if media_type(content_type).eq_ignore_ascii_case("multipart/digest") {
        "message/rfc822"
    } else {
        "text/plain;charset=us-ascii"
    }
}

/// A Content-Type value without its parameters.
fn media_type(content_type: &str) -> &str {
    content_type.split(';').next().unwrap_or_default().trim()
}

/// Finds the SDP, descending into at most `depth` levels of multipart bodies.
fn search(content_type: &str, body: &[u8], depth: u8) -> Option<Range<usize>> {
    if body.is_empty() {
        return None;
    }

    let media_type = media_type(content_type);
    if media_type.eq_ignore_ascii_case("application/sdp") {
        return Some(0..body.len());
    }

    let prefix = media_type.get(..MULTIPART.len())?;
    if !prefix.eq_ignore_ascii_case(MULTIPART) || depth == 0 {
        return None;
    }

    let boundary = boundary(content_type)?;
    parts(boundary.as_bytes(), body).find_map(|part| {
        let part = Part::parse(body, part)?;
        let start = part.content.start;
        // A part without a Content-Type is neither SDP nor multipart.
        let inner = search(
            &part.content_type?,
            body.get(part.content)?,
            depth.checked_sub(1)?,
        )?;

        // `inner` is relative to the part's content.
        Some(start.checked_add(inner.start)?..start.checked_add(inner.end)?)
    })
}

/// Returns the `boundary` parameter, which may contain separators if quoted.
fn boundary(content_type: &str) -> Option<String> {
    let (_, mut rest) = content_type.split_once(';')?;
    loop {
        let (name, value) = rest.split_once('=')?;
        let value = value.trim_start();
        let (value, after) = match value.strip_prefix('"') {
            Some(quoted) => quoted.split_once('"')?,
            None => value.split_at(value.find(';').unwrap_or(value.len())),
        };

        if name.trim().eq_ignore_ascii_case("boundary") {
            let value = value.trim_end();
            return (!value.is_empty()).then(|| value.to_owned());
        }
        (_, rest) = after.split_once(';')?;
    }
}

/// Returns the ranges of the body parts, excluding the line ending before each delimiter.
fn parts<'b>(boundary: &'b [u8], body: &'b [u8]) -> impl Iterator<Item = Range<usize>> + 'b {
    let mut at = 0_usize;
    let lines = body
        .split_inclusive(|byte| *byte == b'\n')
        .map(move |line| {
            let start = at;
            at = at.saturating_add(line.len());
            (start..at, line)
        });

    let delimiters = lines.filter_map(move |(range, line)| {
        let rest = line.strip_prefix(b"--")?.strip_prefix(boundary)?;
        let rest = rest.trim_ascii_end();
        // The closing delimiter ends with two more dashes.
        (rest.is_empty() || rest == b"--").then_some(range)
    });

    // A part lies between two delimiters, so text before the first or after the last is skipped.
    let mut previous_end: Option<usize> = None;
    delimiters.filter_map(move |delimiter| {
        let from = previous_end.replace(delimiter.end)?;
        let part = body.get(from..delimiter.start)?;
        let part = part.strip_suffix(b"\n").unwrap_or(part);
        let part = part.strip_suffix(b"\r").unwrap_or(part);
        Some(from..from.checked_add(part.len())?)
    })
}

/// One part of a multipart body.
struct Part {
    /// `None` if the part has no such header field.
    content_type: Option<String>,
    /// The range of the part's content in the multipart body.
    content: Range<usize>,
}

impl Part {
    /// Parses the part at `range` of `body`. Returns `None` if it lacks the empty line after its
    /// header fields.
    fn parse(body: &[u8], range: Range<usize>) -> Option<Self> {
        let part = body.get(range.clone())?;
        let mut at = range.start;
        let mut content_type = None;
        for line in part.split_inclusive(|byte| *byte == b'\n') {
            at = at.saturating_add(line.len());
            let line = line.trim_ascii_end();
            if line.is_empty() {
                return Some(Self {
                    content_type,
                    content: at..range.end,
                });
            }

            let line = std::str::from_utf8(line).unwrap_or_default();
            if let Some((name, value)) = line.split_once(':')
                && name.trim().eq_ignore_ascii_case("content-type")
            {
                content_type = Some(value.trim().to_owned());
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOCATION: &str = "Content-Type: application/pidf+xml\r\n\r\n<presence/>";
    const SDP: &str = "content-type:application/sdp\r\nContent-Disposition: session\r\n\r\nv=0\r\n";

    fn body(boundary: &str, parts: &[&str]) -> String {
        let part = |part: &&str| format!("--{boundary}\r\n{part}\r\n");
        let parts: String = parts.iter().map(part).collect();
        format!("{parts}--{boundary}--\r\n")
    }

    fn found(kind: &str, body: &str) -> Option<String> {
        let at = find_sdp(kind, body.as_bytes())?;
        Some(body[at].to_owned())
    }

    // SDP is found wherever RFC 5621 allows it, and nothing else is mistaken for SDP.
    #[test]
    fn sdp_is_found_in_multipart_bodies() {
        let sdp = Some("v=0\r\n".to_owned());
        assert_eq!(found("application/SDP;charset=x", "v=0\r\n"), sdp);
        for (kind, boundary) in [
            ("multipart/mixed;boundary=b-1", "b-1"),
            (
                "Multipart/Related; type=\"a;boundary=x\" ; BOUNDARY = \"b 1;\"",
                "b 1;",
            ),
        ] {
            for parts in [&[SDP, LOCATION][..], &[LOCATION, SDP]] {
                assert_eq!(found(kind, &body(boundary, parts)), sdp, "{kind}");
            }
            assert_eq!(found(kind, &body(boundary, &[LOCATION])), None);
            assert_eq!(found(kind, &body("b-10", &[SDP])), None, "other boundary");
        }
        let inner = format!(
            "Content-Type: multipart/mixed;boundary=in\r\n\r\n{}",
            body("in", &[SDP])
        );
        assert_eq!(
            found(
                "multipart/mixed;boundary=out",
                &body("out", &[LOCATION, &inner])
            ),
            sdp
        );
        for (kind, text) in [
            ("application/sdp", ""),
            ("text/plain", "v=0\r\n"),
            ("multipart/mixed", "--\r\n\r\nv=0\r\n----\r\n"),
            ("multipart/mixed;boundary=", "--\r\n\r\nv=0\r\n----\r\n"),
            (
                "multipart/mixed;boundary=a",
                "--a\r\nContent-Type: application/sdp\r\n",
            ),
            ("multipart/mixed;boundary=\"a", "--a\r\n\r\n--a--"),
        ] {
            assert_eq!(found(kind, text), None, "{kind}");
        }
    }

    #[test]
    fn only_the_sdp_is_replaced() {
        let whole = body("x", &[LOCATION, SDP]);
        let kind = "multipart/mixed;boundary=x";
        let new = map_sdp(kind, whole.as_bytes(), |_| {
            Bytes::from_static(b"v=0\r\nnew")
        });
        let expected = whole.replace("v=0\r\n", "v=0\r\nnew");
        assert_eq!(new.unwrap(), expected);
    }

    #[test]
    fn sdp_is_combined_with_isup_and_stripped_again() {
        let sdp = Bytes::from_static(b"v=0\r\n");
        let isup = || Bytes::from_static(b"\x09\x02--part\r\n");
        let alone = combine_with_sdp(sdp.clone(), None);
        assert_eq!(alone, ("application/sdp".to_owned(), sdp.clone()));
        assert_eq!(strip_sdp(&alone.0, &alone.1), None);
        let kind = "application/ISUP;version=x".to_owned();
        let (both, body) = combine_with_sdp(sdp.clone(), Some((kind.clone(), isup())));
        let at = find_sdp(&both, &body).unwrap();
        assert_eq!(body.get(at), Some(&sdp[..]));
        let rest = strip_sdp(&both, &body);
        assert_eq!(rest, Some((kind.clone(), isup())));
        let apart = strip_sdp(&kind, &isup());
        assert_eq!(apart, Some((kind, isup())));
    }

    // RFC 2046 5.1 and 5.1.5.
    #[test]
    fn part_without_content_type_is_kept_with_the_default_type() {
        for (subtype, default) in [
            ("mixed", "text/plain;charset=us-ascii"),
            ("Digest", "message/rfc822"),
        ] {
            let content_type = format!("multipart/{subtype};boundary=x");
            for untyped in ["\r\nv=1", "Content-Disposition: render\r\n\r\nv=1"] {
                for parts in [[SDP, untyped], [untyped, SDP]] {
                    let whole = body("x", &parts);
                    assert_eq!(found(&content_type, &whole).unwrap(), "v=0\r\n");

                    let rest = strip_sdp(&content_type, &Bytes::from(whole));
                    assert_eq!(rest, Some((default.to_owned(), Bytes::from_static(b"v=1"))));
                }
            }
        }
    }

    /// Combines SDP with `text`, checks that both can be extracted again, and returns the boundary.
    fn boundary_for(text: &str) -> String {
        let sdp = Bytes::from_static(b"v=0\r\n");
        let other = ("text/plain".to_owned(), Bytes::from(text.to_owned()));
        let (content_type, body) = combine_with_sdp(sdp.clone(), Some(other.clone()));

        assert_eq!(body.slice(find_sdp(&content_type, &body).unwrap()), sdp);
        assert_eq!(strip_sdp(&content_type, &body), Some(other));

        let boundary = boundary(&content_type).unwrap();
        assert!(!text.contains(&boundary));
        boundary
    }

    #[test]
    fn boundary_has_at_most_70_characters() {
        let dashed = |dashes| format!("part{}", "-".repeat(dashes));
        assert_eq!(boundary_for("text"), "part");
        assert_eq!(boundary_for("a part"), "part-");
        assert_eq!(boundary_for("part-- part part-"), "part---");
        assert_eq!(boundary_for(&dashed(65)), dashed(66));

        assert_eq!(boundary_for(&dashed(66)), "part00000000");
        let numbered = format!("{} part00000001 part00000000x part0", dashed(60_000));
        assert_eq!(boundary_for(&numbered), "part00000002");
    }
}
