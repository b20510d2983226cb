//! Header field names, including compact forms, and typed header values (RFC 3261 20, 7.3.3).
//!
//! Every header line needs a name lookup, so there are two perfect hash tables, both built at
//! compile time. The parser first tries `CANONICAL`, which recognises a name in its usual spelling
//! with one 16-byte comparison. Any other spelling goes through `SPELLING_INDEX`, which hashes the
//! length and three letters, and ignores case.

use super::simd;

mod cseq;
mod name_addr;
mod params;
mod rack;
mod via;

pub use cseq::{CSEQ_MAX, CSeq};
pub use name_addr::{NameAddr, with_tag, without_tag};
pub(super) use params::is_plain_byte;
pub use params::{Param, Params};
pub use rack::{RAck, rseq};
pub use via::Via;

/// Defines [`HeaderName`] from lines with a variant, its canonical text, and its lower-case
/// spellings, including the compact form.
macro_rules! header_names {
    ($($variant:ident $text:literal $($lower:literal)|+;)*) => {
        /// A header field's name. Case and compact forms do not matter (RFC 3261 7.3.1, 7.3.3).
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[repr(u8)]
        pub enum HeaderName {
            $(#[doc = $text] $variant,)*
            /// Any other header name.
            Other,
        }

        impl HeaderName {
            /// The canonical full name, or an empty string for [`HeaderName::Other`].
            #[must_use]
            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $text,)*
                    Self::Other => "",
                }
            }

            /// Every spelling, in lower case.
            const SPELLINGS: &[(&[u8], Self)] = &[$($(($lower, Self::$variant),)+)*];

            /// Every variant except `Other`.
            pub(crate) const KNOWN: &[Self] = &[$(Self::$variant,)*];
        }
    };
}

header_names! {
    Accept "Accept" b"accept";
    AcceptEncoding "Accept-Encoding" b"accept-encoding";
    AcceptLanguage "Accept-Language" b"accept-language";
    AlertInfo "Alert-Info" b"alert-info";
    Allow "Allow" b"allow";
    AllowEvents "Allow-Events" b"allow-events" | b"u";
    AuthenticationInfo "Authentication-Info" b"authentication-info";
    Authorization "Authorization" b"authorization";
    CSeq "CSeq" b"cseq";
    CallId "Call-ID" b"call-id" | b"i";
    CallInfo "Call-Info" b"call-info";
    Contact "Contact" b"contact" | b"m";
    ContentDisposition "Content-Disposition" b"content-disposition";
    ContentEncoding "Content-Encoding" b"content-encoding" | b"e";
    ContentLanguage "Content-Language" b"content-language";
    ContentLength "Content-Length" b"content-length" | b"l";
    ContentType "Content-Type" b"content-type" | b"c";
    Date "Date" b"date";
    ErrorInfo "Error-Info" b"error-info";
    Event "Event" b"event" | b"o";
    Expires "Expires" b"expires";
    From "From" b"from" | b"f";
    HistoryInfo "History-Info" b"history-info";
    Identity "Identity" b"identity" | b"y";
    InReplyTo "In-Reply-To" b"in-reply-to";
    Join "Join" b"join";
    MaxForwards "Max-Forwards" b"max-forwards";
    MimeVersion "MIME-Version" b"mime-version";
    MinExpires "Min-Expires" b"min-expires";
    MinSe "Min-SE" b"min-se";
    Organization "Organization" b"organization";
    PAssertedIdentity "P-Asserted-Identity" b"p-asserted-identity";
    PPreferredIdentity "P-Preferred-Identity" b"p-preferred-identity";
    Path "Path" b"path";
    Priority "Priority" b"priority";
    Privacy "Privacy" b"privacy";
    ProxyAuthenticate "Proxy-Authenticate" b"proxy-authenticate";
    ProxyAuthorization "Proxy-Authorization" b"proxy-authorization";
    ProxyRequire "Proxy-Require" b"proxy-require";
    RAck "RAck" b"rack";
    RSeq "RSeq" b"rseq";
    Reason "Reason" b"reason";
    RecordRoute "Record-Route" b"record-route";
    ReferTo "Refer-To" b"refer-to" | b"r";
    ReferredBy "Referred-By" b"referred-by" | b"b";
    Replaces "Replaces" b"replaces";
    ReplyTo "Reply-To" b"reply-to";
    Require "Require" b"require";
    RetryAfter "Retry-After" b"retry-after";
    Route "Route" b"route";
    Server "Server" b"server";
    ServiceRoute "Service-Route" b"service-route";
    SessionExpires "Session-Expires" b"session-expires" | b"x";
    SipETag "SIP-ETag" b"sip-etag";
    SipIfMatch "SIP-If-Match" b"sip-if-match";
    Subject "Subject" b"subject" | b"s";
    SubscriptionState "Subscription-State" b"subscription-state";
    Supported "Supported" b"supported" | b"k";
    Timestamp "Timestamp" b"timestamp";
    To "To" b"to" | b"t";
    Unsupported "Unsupported" b"unsupported";
    UserAgent "User-Agent" b"user-agent";
    Via "Via" b"via" | b"v";
    Warning "Warning" b"warning";
    WwwAuthenticate "WWW-Authenticate" b"www-authenticate";
}

/// The number of slots in the perfect hash table of header names.
const SLOTS: usize = 512;

/// The perfect hash of a header name. The multipliers were found by search; a collision is a
/// compile error.
#[expect(
    clippy::arithmetic_side_effects,
    reason = "three bytes and a bounded length"
)]
const fn slot(length: usize, first: u8, middle: u8, last: u8) -> usize {
    // Setting bit 5 maps upper case to lower case.
    let letters = (first | 0x20) as usize * 10 + (middle | 0x20) as usize * 23;
    (length + letters + (last | 0x20) as usize) % SLOTS
}

/// For each hash value, one plus the index of its name in `SPELLINGS`, or 0 if no name has it.
#[expect(
    clippy::indexing_slicing,
    clippy::cast_possible_truncation,
    reason = "evaluated at compile time"
)]
const SPELLING_INDEX: [u8; SLOTS] = {
    let mut table = [0_u8; SLOTS];
    let mut index = 0;
    while index < HeaderName::SPELLINGS.len() {
        let (name, _) = HeaderName::SPELLINGS[index];
        let at = slot(
            name.len(),
            name[0],
            name[name.len() / 2],
            name[name.len() - 1],
        );

        assert!(table[at] == 0, "two names in one slot");
        index += 1;
        table[at] = index as u8;
    }
    table
};

/// A perfect hash table of canonically spelt names: each with its colon, truncated to 16 bytes, and
/// its `HeaderName`.
struct CanonicalNames {
    texts: [[u8; 16]; CANONICAL_SLOTS],
    names: [HeaderName; CANONICAL_SLOTS],
}

/// The number of slots in [`CANONICAL`]: one for each value of the hash's top byte.
const CANONICAL_SLOTS: usize = 256;

/// The perfect hash of a canonical name, from its `first` eight bytes and its `length` (at most
/// 16). As with [`slot`], the multiplier was found by search.
#[inline(always)]
const fn canonical_slot(first: u64, length: u64) -> usize {
    (first
        .wrapping_add(length)
        .wrapping_mul(0xd6db_f368_c679_0711)
        >> 56) as usize
}

/// For each name length, the mask that selects the name's part of the first eight bytes.
#[expect(clippy::indexing_slicing, reason = "evaluated at compile time")]
const PREFIX_MASKS: [u64; 17] = {
    let mut masks = [u64::MAX; 17];
    let mut length = 0;
    while length < 8 {
        masks[length] = !(u64::MAX << (length * 8));
        length += 1;
    }
    masks
};

/// The full and compact names as RFC 3261 spells them. Of long names that share a slot, only the
/// first is included.
#[expect(clippy::indexing_slicing, reason = "evaluated at compile time")]
static CANONICAL: CanonicalNames = {
    let mut table = CanonicalNames {
        texts: [[0; 16]; CANONICAL_SLOTS],
        names: [HeaderName::Other; CANONICAL_SLOTS],
    };

    let mut index = 0;
    while index < HeaderName::SPELLINGS.len() {
        let (spelling, name) = HeaderName::SPELLINGS[index];
        let full = name.as_str().as_bytes();
        let text = if spelling.len() == 1 { spelling } else { full };
        index += 1;

        // Pad the text with colons, and pack its first eight bytes as a little-endian number.
        let length = if text.len() < 16 { text.len() } else { 16 };
        let mut padded = [b':'; 16];
        let mut first = 0;
        let mut at = length;
        while at > 0 {
            at -= 1;
            padded[at] = text[at];
            if at < 8 {
                first = first << 8 | text[at] as u64;
            }
        }

        let slot = canonical_slot(first, length as u64);
        if table.texts[slot][0] != 0 {
            assert!(length == 16, "two names in one slot");
            continue;
        }
        table.texts[slot] = padded;
        table.names[slot] = name;
    }
    table
};

impl HeaderName {
    /// Fast path: returns the name before the first colon in `bytes` and its length, if it is spelt
    /// exactly as in RFC 3261.
    #[inline(always)]
    pub(crate) fn match_canonical(bytes: &[u8]) -> Option<(Self, usize)> {
        let window = bytes.first_chunk()?;
        let length = simd::position(window, b':');
        let first = u64::from_le_bytes(*window.first_chunk()?) & PREFIX_MASKS.get(length)?;
        let index = canonical_slot(first, length as u64);

        let name = *CANONICAL.names.get(index)?;
        match simd::matching_len(window, CANONICAL.texts.get(index)?) {
            // The colon matches too.
            matching if matching > length => Some((name, length)),
            // The name fills the window, so its end must be compared separately.
            16 => name.match_long(bytes),
            _ => None,
        }
    }

    /// Completes [`Self::match_canonical`] for a name of 16 bytes or more.
    #[cold]
    fn match_long(self, bytes: &[u8]) -> Option<(Self, usize)> {
        let text = self.as_str().as_bytes();
        let rest = bytes.strip_prefix(text)?;
        rest.starts_with(b":").then_some((self, text.len()))
    }

    /// Looks up a full or compact name, ignoring case.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Self {
        Self::lookup(bytes).unwrap_or(Self::Other)
    }

    fn lookup(bytes: &[u8]) -> Option<Self> {
        let first = bytes.first()?;
        let last = bytes.last()?;
        let middle = bytes.get(bytes.len() / 2)?;
        let index = SPELLING_INDEX.get(slot(bytes.len().min(SLOTS), *first, *middle, *last))?;
        let (spelling, name) = Self::SPELLINGS.get(usize::from(index.checked_sub(1)?))?;

        // Try the canonical spelling first, since it is the most common.
        let same = bytes == name.as_str().as_bytes() || bytes.eq_ignore_ascii_case(spelling);
        same.then_some(*name)
    }

    /// Whether a message has at most one field of this name, with one value.
    #[must_use]
    pub const fn is_single(self) -> bool {
        matches!(
            self,
            Self::CSeq
                | Self::CallId
                | Self::ContentDisposition
                | Self::ContentLength
                | Self::ContentType
                | Self::Event
                | Self::Expires
                | Self::From
                | Self::MaxForwards
                | Self::MinExpires
                | Self::MinSe
                | Self::RAck
                | Self::RSeq
                | Self::ReferTo
                | Self::ReferredBy
                | Self::Replaces
                | Self::SessionExpires
                | Self::SubscriptionState
                | Self::Timestamp
                | Self::To
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_case_insensitive() {
        for name in HeaderName::KNOWN {
            assert_eq!(HeaderName::from_bytes(name.as_str().as_bytes()), *name);
            let upper = name.as_str().to_ascii_uppercase();
            assert_eq!(HeaderName::from_bytes(upper.as_bytes()), *name);
            let written = |text: &str| {
                HeaderName::match_canonical(format!("{text}: 0123456789abc").as_bytes())
            };
            // These share their first eight bytes with another long name.
            let alike = matches!(
                name,
                HeaderName::ContentEncoding
                    | HeaderName::ContentLanguage
                    | HeaderName::ProxyAuthorization
            );
            let whole = (!alike).then_some((*name, name.as_str().len()));
            assert_eq!(written(name.as_str()), whole);
            assert_eq!(written(&format!("{}s", name.as_str())), None);
            assert_eq!(written(&upper).filter(|_| upper != name.as_str()), None);
        }
        assert_eq!(
            HeaderName::match_canonical(b"v: SIP/2.0/UDP h"),
            Some((HeaderName::Via, 1))
        );
        assert_eq!(HeaderName::match_canonical(b": 0123456789abcdef"), None);
        assert_eq!(HeaderName::from_bytes(b"V"), HeaderName::Via);
        assert_eq!(HeaderName::from_bytes(b"X"), HeaderName::SessionExpires);
        assert_eq!(HeaderName::from_bytes(&[b'a'; 900]), HeaderName::Other);
        assert_eq!(HeaderName::from_bytes(b""), HeaderName::Other);
    }
}
