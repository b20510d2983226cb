//! Parses and validates the settings of an application's storage.

use std::path::PathBuf;

use callring_runtime::config_reader::{Validator, allowed_url};
use rusty_s3::{Bucket, UrlStyle};

use crate::config::RawRemote;
use crate::twiml::keys::{STORAGE, STORAGE_KEY_FILE, STORAGE_REGION};

const DEFAULT_REGION: &str = "us-east-1";

/// Where recordings and ended calls are kept.
#[derive(Clone, Debug)]
pub(crate) enum StorageConfig {
    Directory(PathBuf),
    S3(BucketConfig),
}

/// A bucket of an S3-compatible store.
#[derive(Clone, Debug)]
pub(crate) struct BucketConfig {
    /// The one or two interpretations of its URL: with the bucket's name in the path, or in the
    /// host. They give the same URLs for objects, but different ones for listings.
    pub(super) locations: Vec<Location>,
    pub(super) key_file: PathBuf,
}

#[derive(Clone, Debug)]
pub(super) struct Location {
    pub(super) bucket: Bucket,
    /// The start of all keys. It is empty, or ends with a slash.
    pub(super) prefix: String,
}

/// Returns the region in a host of AWS, such as `BUCKET.s3.REGION.amazonaws.com`.
fn region_in(host: &str) -> Option<&str> {
    let label = host.strip_suffix(".amazonaws.com")?.rsplit('.').next()?;
    Some(label.trim_start_matches("s3-")).filter(|region| *region != "s3")
}

/// Returns each way in which the URL can name a bucket, or `None` if there is none.
fn locations(text: &str, region: Option<&str>) -> Option<Vec<Location>> {
    let mut origin = url::Url::parse(text).ok()?;
    let path = origin.path().to_owned();
    let segments = Vec::from_iter(path.split('/').filter(|segment| !segment.is_empty()));
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_./".contains(&byte);
    if !path.bytes().all(is_plain) || origin.query().is_some() {
        return None;
    }

    origin.set_path("");
    let host = origin.domain().unwrap_or_default().to_owned();
    let region = region.or(region_in(&host)).unwrap_or(DEFAULT_REGION);
    let location = |endpoint, style, name: &str, prefix: &[&str]| {
        Some(Location {
            bucket: Bucket::new(endpoint, style, name.to_owned(), region.to_owned()).ok()?,
            prefix: prefix.iter().flat_map(|segment| [segment, "/"]).collect(),
        })
    };

    let in_path = segments
        .split_first()
        .and_then(|(name, prefix)| location(origin.clone(), UrlStyle::Path, name, prefix));
    let in_host = host.split_once('.').and_then(|(name, rest)| {
        origin.set_host(Some(rest)).ok()?;
        location(origin, UrlStyle::VirtualHost, name, &segments)
    });
    Some(Vec::from_iter(in_path.into_iter().chain(in_host))).filter(|all| !all.is_empty())
}

pub(crate) fn validate(
    check: &mut Validator,
    raw: &RawRemote,
    allow_plain: bool,
) -> Option<StorageConfig> {
    let Some(given) = STORAGE
        .given(raw)
        .filter(|given| given.value.contains("://"))
    else {
        for given in STORAGE_KEY_FILE
            .given(raw)
            .into_iter()
            .chain(STORAGE_REGION.given(raw))
        {
            check.error(given, "this setting needs the URL of a bucket in `storage`");
        }
        return STORAGE.path(raw).map(StorageConfig::Directory);
    };

    allowed_url(given, allow_plain, &mut check.problems)?;
    let region = STORAGE_REGION.given(raw).map(|region| &*region.value);
    let Some(locations) = locations(&given.value, region) else {
        let expected = "expected https://HOST/BUCKET or https://BUCKET.HOST, and optionally \
                        /PREFIX, of letters, digits and -_.";
        check.error(given, expected);
        return None;
    };

    if STORAGE_KEY_FILE.given(raw).is_none() {
        check.error(given, "a bucket needs `storage_key_file`");
    }
    Some(StorageConfig::S3(BucketConfig {
        locations,
        key_file: STORAGE_KEY_FILE.path(raw)?,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_may_be_in_the_path_or_in_the_host() {
        let read = |text| {
            let all = locations(text, None).unwrap_or_default().into_iter();
            let describe = |Location { bucket, prefix }| {
                format!("{} {} {prefix}", bucket.region(), bucket.base_url())
            };
            Vec::from_iter(all.map(describe))
        };
        assert_eq!(
            read("https://b.s3.eu-west-1.amazonaws.com/shop"),
            [
                "eu-west-1 https://b.s3.eu-west-1.amazonaws.com/shop/ ",
                "eu-west-1 https://b.s3.eu-west-1.amazonaws.com/ shop/",
            ]
        );
        assert_eq!(read("https://b.s3.amazonaws.com").len(), 1);
        assert_eq!(
            read("http://127.0.0.1:9/b/p/"),
            ["us-east-1 http://127.0.0.1:9/b/ p/"]
        );
        assert!(read("http://127.0.0.1:9/").is_empty() && read("https://h/b/a b").is_empty());
    }
}
