//! Lists an account's resources, newest first. It needs one listing of the storage for each 1,000
//! resources.
//!
//! A storage can list keys only in ascending order, and reading each resource would take one
//! request each. The index therefore has the order and the listed fields in the keys themselves.
//!
//! Each resource has an empty object `index/ACCOUNT/KIND/TIME.SID.FIELD.FIELD…`. `TIME` counts the
//! seconds from its creation until the year 2286, with a slash after the fifth of its ten digits.
//! Newer resources thus sort first. `SID` is the resource's ID, and the fields are those of
//! [`Kind::fields`]. The fields are left out if the name would be too long for a file, and a list
//! then reads the resource itself.

use std::cmp::Reverse;
use std::fmt::{self, Write as _};

use bytes::Bytes;
use callring_twiml::{complete_resource, date, parse_date};
use serde_json::{Value, json};

use super::super::storage::{KEYS_MAX, Result};
use super::{Archive, key_of};

/// The Unix time from which `TIME` counts back.
const TIME_MAX: u64 = 9_999_999_999;
/// The digits of `TIME`, and the characters of a SID.
const TIME_DIGITS: usize = 10;
const SID_LENGTH: usize = 34;
/// The longest name of a file, and of a segment of a key in some stores.
const NAME_MAX: usize = 255;
/// The most listings of one query, plus one for each 1,000 resources that it requests. It then
/// returns what it has found.
const LISTINGS_MAX: usize = 10;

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
    /// The list ends once it has at least this many resources.
    pub count: usize,
    /// Only the resources for which this returns true are listed.
    pub selects: &'a (dyn Fn(&Value) -> bool + Sync),
}

/// The result of a [`Query`].
#[derive(Debug, Default)]
pub struct Listing {
    pub resources: Vec<Value>,
    /// The last place that was examined, unless that is the end of the list.
    pub until: Option<Position>,
}

fn is_date(field: &str) -> bool {
    field.ends_with("_time") || field.starts_with("date_")
}

/// Encodes a field with letters, digits and `-`. Any other byte is `_` and two hexadecimal digits.
fn encode(field: &str, value: &Value) -> String {
    let text = match value {
        Value::Null => String::new(),
        Value::String(text) if is_date(field) => parse_date(text).unwrap_or(0).to_string(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    };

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
struct Entry {
    position: Position,
    /// The fields of the resource that are encoded in the key, unless they were left out.
    indexed_fields: Option<Value>,
}

impl Entry {
    /// Reads the part of a key that begins with `TIME`.
    fn parse(kind: Kind, path: &str) -> Option<Self> {
        let mut parts = path.split('.');
        let time = parts.next()?.replace('/', "");
        let position = Position::parse(&(time + parts.next()?))?;

        let mut indexed_fields = None;
        for (field, encoded) in kind.fields().split_whitespace().zip(parts) {
            let created =
                || json!({"sid": position.sid, "date_created": date(position.time.0 * 1_000)});
            indexed_fields.get_or_insert_with(created)[field] =
                decode(field, encoded).unwrap_or_default();
        }
        Some(Self {
            position,
            indexed_fields,
        })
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

    /// Returns the resources of these entries, except those that have been deleted.
    async fn resources_of(&self, kind: Kind, entries: Vec<Entry>) -> Result<Vec<Value>> {
        let mut resources = Vec::new();
        let mut to_read = Vec::new();
        for Entry {
            position,
            indexed_fields,
        } in entries
        {
            let Some(mut indexed_fields) = indexed_fields else {
                to_read.push(key_of(&position.sid, "json"));
                continue;
            };
            // Indexing a JSON object with `[field]` adds each field that the key lacks, as null.
            for field in kind.fields().split_whitespace() {
                indexed_fields[field] = indexed_fields[field].take();
            }
            resources.push(complete_resource(&self.account_sid, indexed_fields));
        }

        resources.extend(self.read_all(to_read).await?);
        Ok(resources)
    }

    /// Returns at least as many resources as the query wants, unless few match it.
    pub async fn list(&self, query: &Query<'_>) -> Result<Listing> {
        let directory = self.index_directory(query.kind);
        let mut listing = Listing::default();
        let mut after = query.after.clone();
        let mut limit = query.count;

        for _ in 0..LISTINGS_MAX + query.count / KEYS_MAX {
            // The listing must start after the key of the place `after`, whose fields are unknown.
            // A tilde sorts after any such fields, and before every later place.
            let tilde = if after.sid.is_empty() { "" } else { "~" };
            let start = format!("{directory}/{}{tilde}", after.path());
            let listed = self.storage.list(&directory, &start, limit).await?;

            let paths = listed
                .keys
                .iter()
                .filter_map(|key| key.get(directory.len() + 1..));
            let mut entries =
                Vec::from_iter(paths.filter_map(|path| Entry::parse(query.kind, path)));
            let last = entries.last().map(|entry| entry.position.clone());
            listing.until = last.filter(|last| listed.has_more && last.time.0 >= query.oldest);
            entries.retain(|entry| entry.position.time.0 >= query.oldest);

            let found = self.resources_of(query.kind, entries).await?.into_iter();
            listing.resources.extend(found.filter(query.selects));

            match &listing.until {
                Some(last) if listing.resources.len() < query.count => after = last.clone(),
                _ => break,
            }
            limit = KEYS_MAX;
        }
        Ok(listing)
    }
}
