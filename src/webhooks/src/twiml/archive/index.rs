//! Lists an account's resources, newest first. Only those of the requested page are built.
//!
//! A storage can list keys only in ascending order, and reading each resource would take one
//! request each. The index therefore has the order and the listed fields in the keys themselves.
//!
//! Each resource has an empty object `index/ACCOUNT/KIND/TIME.SID.FIELD.FIELD…`. `TIME` counts the
//! seconds from its creation until the year 2286, with a slash after the fifth of its ten digits.
//! Newer resources thus sort first. `SID` is the resource's ID, and the fields are those of
//! [`Kind::fields`]. The fields are left out if the name would be too long for a file, and a list
//! then reads the resource itself.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::fmt::{self, Write as _};

use bytes::Bytes;
use callring_twiml::{complete_resource, date, parse_date};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::{Value, json};

use super::super::storage::{KEYS_MAX, Result};
use super::{Archive, CONCURRENT_REQUESTS, Filter, key_of};

/// The Unix time from which `TIME` counts back.
const TIME_MAX: u64 = 9_999_999_999;
/// The digits of `TIME`, and the characters of a SID.
const TIME_DIGITS: usize = 10;
const SID_LENGTH: usize = 34;
/// The longest name of a file, and of a segment of a key in some stores.
const NAME_MAX: usize = 255;
/// The most keys that one query examines beyond those that it requests. It then returns what it has
/// found.
const EXAMINED_MAX: usize = 10_000;
/// By how much each listing of a query is longer than the one before.
const LISTING_GROWTH: usize = 8;

/// A kind of resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Call,
    Conference,
    Recording,
    Transcription,
}

impl Kind {
    /// Returns the kind that a SID's two letters name. Any other SID is taken for a recording's.
    pub(super) fn of(sid: &str) -> Self {
        match sid.get(..2) {
            Some("CA") => Self::Call,
            Some("CF") => Self::Conference,
            Some("TR") => Self::Transcription,
            _ => Self::Recording,
        }
    }

    /// Returns the name of its directory, which is also that of its list in the REST API.
    #[must_use]
    pub const fn directory(self) -> &'static str {
        match self {
            Self::Call => "calls",
            Self::Conference => "conferences",
            Self::Recording => "recordings",
            Self::Transcription => "transcriptions",
        }
    }

    /// Returns the fields that are encoded in an index key. A later release may add others at the
    /// end.
    const fn fields(self) -> &'static str {
        match self {
            Self::Call => {
                "status direction from to start_time end_time duration parent_call_sid answered_by \
                 caller_name forwarded_from"
            }
            Self::Conference => {
                "status friendly_name date_updated reason_conference_ended \
                 call_sid_ending_conference"
            }
            Self::Recording => {
                "status call_sid conference_sid source channels track duration start_time"
            }
            // A transcript must not appear in a key, so the resource is always read.
            Self::Transcription => "",
        }
    }
}

/// The place of a resource in a list. Newer ones come first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    /// Its creation, in seconds since the Unix epoch.
    time: Reverse<u64>,
    sid: String,
}

impl Position {
    /// Returns the place of a resource. A participant has only the SID of its call.
    #[must_use]
    pub fn of(resource: &Value) -> Self {
        let created = resource["date_created"].as_str().and_then(parse_date);
        let sid = resource["sid"].as_str().or(resource["call_sid"].as_str());
        Self {
            time: Reverse(created.unwrap_or(0).min(TIME_MAX)),
            sid: sid.unwrap_or_default().to_owned(),
        }
    }

    /// Returns the place before all resources that were created in this second.
    #[must_use]
    pub fn before(time: u64) -> Self {
        Self {
            time: Reverse(time.min(TIME_MAX)),
            sid: String::new(),
        }
    }

    /// Reads what [`fmt::Display`] has written.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (time, sid) = text.split_at_checked(TIME_DIGITS)?;
        let is_sid =
            sid.len() == SID_LENGTH && sid.bytes().all(|byte| byte.is_ascii_alphanumeric());
        is_sid.then_some(Self {
            time: Reverse(TIME_MAX - time.parse::<u64>().ok()?),
            sid: sid.to_owned(),
        })
    }

    /// Returns the Unix time at which the resource was created.
    #[must_use]
    pub fn time(&self) -> u64 {
        self.time.0
    }

    /// Returns `TIME.SID`.
    fn path(&self) -> String {
        let time = TIME_MAX - self.time.0;
        format!("{:05}/{:05}.{}", time / 100_000, time % 100_000, self.sid)
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:010}{}", TIME_MAX - self.time.0, self.sid)
    }
}

/// Selects a part of a list.
pub struct Query<'a> {
    pub kind: Kind,
    /// The list begins after this place.
    pub after: Position,
    /// The list ends at the first resource that was created before this Unix time.
    pub oldest: u64,
    /// The list ends once it has this many resources.
    pub count: usize,
    pub filter: &'a Filter,
}

/// The result of a [`Query`].
#[derive(Debug, Default)]
pub struct Listing {
    /// The entries that match, in order. [`Archive::resources_of`] returns their resources.
    pub entries: Vec<Entry>,
    /// The last place that was examined, unless that is the end of the list.
    pub until: Option<Position>,
}

fn is_date(field: &str) -> bool {
    field.ends_with("_time") || field.starts_with("date_")
}

/// Encodes a field for a key. A date becomes its Unix time.
pub(super) fn encode(field: &str, value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) if is_date(field) => parse_date(text).unwrap_or(0).to_string(),
        Value::String(text) => encode_text(text),
        other => encode_text(&other.to_string()),
    }
}

/// Encodes a text with letters, digits and `-`. Any other byte is `_` and two hexadecimal digits.
pub(super) fn encode_text(text: &str) -> String {
    let mut encoded = String::new();
    for byte in text.bytes() {
        let _ = if byte.is_ascii_alphanumeric() || byte == b'-' {
            encoded.write_char(byte.into())
        } else {
            write!(encoded, "_{byte:02x}")
        };
    }
    encoded
}

fn decode(field: &str, encoded: &str) -> Option<Value> {
    if encoded.is_empty() {
        return None;
    }

    let mut parts = encoded.split('_');
    let mut bytes = Vec::from(parts.next()?);
    for part in parts {
        let (code, rest) = part.split_at_checked(2)?;
        bytes.push(u8::from_str_radix(code, 16).ok()?);
        bytes.extend(rest.bytes());
    }

    let text = String::from_utf8(bytes).ok()?;
    Some(match field {
        _ if is_date(field) => json!(date(text.parse::<u64>().ok()?.min(TIME_MAX) * 1_000)),
        "channels" => json!(text.parse::<u8>().ok()?),
        _ => json!(text),
    })
}

/// A key of the index.
#[derive(Debug)]
pub struct Entry {
    pub position: Position,
    kind: Kind,
    /// The encoded fields, separated by dots, unless they were left out.
    fields: Option<String>,
}

impl Entry {
    /// Reads the part of a key that begins with `TIME`.
    fn parse(kind: Kind, path: &str) -> Option<Self> {
        let mut parts = path.splitn(3, '.');
        let time = parts.next()?.replace('/', "");
        let position = Position::parse(&(time + parts.next()?))?;

        let fields = parts.next().filter(|_| !kind.fields().is_empty());
        Some(Self {
            position,
            kind,
            fields: fields.map(str::to_owned),
        })
    }

    /// Returns the name and the encoded value of each field, unless they were left out.
    fn encoded_fields(&self) -> Option<impl Iterator<Item = (&'static str, &str)> + Clone> {
        // A key omits the empty fields at its end.
        let values = self.fields.as_ref()?.split('.');
        let names = self.kind.fields().split_ascii_whitespace();
        Some(names.zip(values.chain(std::iter::repeat(""))))
    }

    /// Returns whether the resource matches, or `None` if the key does not show that.
    fn matches(&self, filter: &Filter) -> Option<bool> {
        if filter.is_empty() {
            return Some(true);
        }

        let fields = self.encoded_fields()?;
        Some(filter.allows_encoded(&|wanted| {
            if wanted == "date_created" {
                return self.position.time().to_string().into();
            }
            let field = fields.clone().find(|(name, _)| *name == wanted);
            Cow::Borrowed(field.map_or("", |(_, value)| value))
        }))
    }
}

impl Archive {
    fn index_directory(&self, kind: Kind) -> String {
        format!("index/{}/{}", self.account_sid, kind.directory())
    }

    pub(super) fn index_key(&self, resource: &Value) -> String {
        let position = Position::of(resource);
        let kind = Kind::of(&position.sid);
        let mut path = position.path();
        let fields: String = kind
            .fields()
            .split_whitespace()
            .map(|field| format!(".{}", encode(field, &resource[field])))
            .collect();

        // A store on Windows or SMB cannot have a name that ends with a dot.
        let fields = fields.trim_end_matches('.');
        if path.rsplit('/').next().map_or(0, str::len) + fields.len() <= NAME_MAX {
            path += fields;
        }
        format!("{}/{path}", self.index_directory(kind))
    }

    pub(super) async fn add_to_index(&self, resource: &Value) -> Result<()> {
        self.storage
            .put(&self.index_key(resource), Bytes::new())
            .await
    }

    /// Returns the resource of an entry, unless it has been deleted.
    async fn resource_of(&self, entry: &Entry) -> Result<Option<Value>> {
        let Position { time, sid } = &entry.position;
        let Some(fields) = entry.encoded_fields() else {
            return self.read(&key_of(sid, "json")).await;
        };

        let mut resource = json!({"sid": sid, "date_created": date(time.0 * 1_000)});
        for (field, encoded) in fields {
            resource[field] = decode(field, encoded).unwrap_or_default();
        }
        Ok(Some(complete_resource(&self.account_sid, resource)))
    }

    /// Returns the resources of these entries, except those that have been deleted.
    pub async fn resources_of(&self, entries: Vec<Entry>) -> Result<Vec<Value>> {
        let reads =
            stream::iter(entries).map(|entry| async move { self.resource_of(&entry).await });
        let found: Vec<_> = reads.buffered(CONCURRENT_REQUESTS).try_collect().await?;
        Ok(found.into_iter().flatten().collect())
    }

    /// Returns the first `count` entries that match. A resource is read only if its key lacks the
    /// fields.
    async fn matching(
        &self,
        mut entries: Vec<Entry>,
        filter: &Filter,
        count: usize,
    ) -> Result<Vec<Entry>> {
        entries.retain(|entry| entry.matches(filter) != Some(false));

        let tests = stream::iter(entries).map(|entry| async move {
            let is_match = entry.matches(filter) == Some(true) || {
                let resource = self.resource_of(&entry).await?;
                resource.is_some_and(|resource| filter.allows(&resource))
            };
            Ok(is_match.then_some(entry))
        });
        let tests = tests.buffered(CONCURRENT_REQUESTS);
        let matches = tests.try_filter_map(|entry| std::future::ready(Ok(entry)));
        matches.take(count).try_collect().await
    }

    /// Returns as many entries as the query wants, unless few match it.
    pub async fn list(&self, query: &Query<'_>) -> Result<Listing> {
        let directory = self.index_directory(query.kind);
        let mut listing = Listing::default();
        let mut after = query.after.clone();
        let mut limit = query.count;
        let mut keys_left = query.count + EXAMINED_MAX;

        while keys_left > 0 {
            // The listing must start after the key of the place `after`, whose fields are unknown.
            // A tilde sorts after any such fields, and before every later place.
            let tilde = if after.sid.is_empty() { "" } else { "~" };
            let start = format!("{directory}/{}{tilde}", after.path());
            let listed = self.storage.list(&directory, &start, limit).await?;
            // A bucket may return short listings, and they count in full.
            keys_left = keys_left.saturating_sub(listed.keys.len().max(limit.min(KEYS_MAX)));

            let parse = |key: String| Entry::parse(query.kind, key.get(directory.len() + 1..)?);
            let mut entries = Vec::from_iter(listed.keys.into_iter().filter_map(parse));
            let last = entries.last().map(|entry| entry.position.clone());
            listing.until = last.filter(|last| listed.has_more && last.time() >= query.oldest);
            entries.retain(|entry| entry.position.time() >= query.oldest);

            let missing = query.count - listing.entries.len();
            let found = self.matching(entries, query.filter, missing).await?;
            listing.entries.extend(found);
            if listing.entries.len() == query.count {
                listing.until = listing.entries.last().map(|entry| entry.position.clone());
                break;
            }

            let Some(last) = &listing.until else {
                break;
            };
            after = last.clone();
            limit = (limit * LISTING_GROWTH).min(keys_left);
        }
        Ok(listing)
    }
}
