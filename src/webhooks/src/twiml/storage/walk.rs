//! Lists the keys below a directory in order, as a bucket does. It holds only the names of
//! subdirectories and the keys that it may return.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use super::nesting::is_period;

/// One listing.
#[derive(Debug, Default)]
pub(super) struct Walk {
    /// Only keys that follow this one are listed.
    after: String,
    limit: usize,
    /// The first `limit` of the keys that have been found.
    pub(super) keys: BTreeSet<String>,
    /// A period in which flat files were found: see [`super::nesting`].
    pub(super) flat_period: Option<PathBuf>,
    /// The number of names that have been read.
    #[cfg(test)]
    pub(super) names_read: usize,
}

/// The content of one directory.
#[derive(Default)]
struct Content {
    has_files: bool,
    subdirectories: BTreeSet<String>,
}

impl Walk {
    pub(super) fn new(after: &str, limit: usize) -> Self {
        Self {
            after: after.to_owned(),
            limit,
            ..Self::default()
        }
    }

    /// Returns whether `key` is too late for the listing, because that is full.
    fn is_beyond_limit(&self, key: &str) -> bool {
        self.keys.len() == self.limit && self.keys.last().is_none_or(|last| key >= last.as_str())
    }

    /// Adds the files of a directory, whose keys begin with `prefix`.
    fn read(&mut self, path: &Path, prefix: &str) -> io::Result<Content> {
        let mut content = Content::default();
        let entries = match fs::read_dir(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(content),
            entries => entries?,
        };

        let mut key = prefix.to_owned();
        for entry in entries {
            #[cfg(test)]
            {
                self.names_read += 1;
            }
            let entry = entry?;
            let name = entry.file_name();
            let name = name.to_string_lossy();
            if entry.file_type()?.is_dir() {
                content.subdirectories.insert(format!("{name}/"));
                continue;
            }

            content.has_files = true;
            key.replace_range(prefix.len().., &name);
            if key > self.after && !self.is_beyond_limit(&key) {
                self.keys.insert(key.clone());
                if self.keys.len() > self.limit {
                    self.keys.pop_last();
                }
            }
        }
        Ok(content)
    }

    /// Adds the keys below a directory, which begin with `prefix`. Returns whether it is empty.
    pub(super) fn visit(&mut self, path: &Path, prefix: &str) -> io::Result<bool> {
        let is_period = is_period(prefix);
        let mut content = self.read(path, prefix)?;
        if is_period {
            if content.has_files {
                self.flat_period.get_or_insert_with(|| path.to_owned());
            }
            // A file may have moved to a new subdirectory meanwhile, and the read missed both.
            content = self.read(path, prefix)?;
        }

        for name in &content.subdirectories {
            // The slash of a nested file is no part of its key.
            let prefix = match is_period {
                true => format!("{prefix}{}", name.trim_end_matches('/')),
                false => format!("{prefix}{name}"),
            };
            if self.is_beyond_limit(&prefix) {
                break;
            }

            let may_follow = prefix > self.after || self.after.starts_with(&prefix);
            if may_follow && self.visit(&path.join(name), &prefix)? && is_period {
                // Expired files would otherwise leave directories that each last page has to read.
                let _ = fs::remove_dir(path.join(name)); // It fails if a file has been added.
            }
        }
        Ok(!content.has_files && content.subdirectories.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::super::nesting::nest_files;
    use super::*;

    const PERIOD: &str = "index/AC1/calls/82008/";

    #[test]
    fn page_of_a_nested_period_reads_few_names() {
        let root = std::env::temp_dir().join(format!("callring-walk-{}", std::process::id()));
        let period = root.join(PERIOD);
        fs::create_dir_all(&period).unwrap();
        let keys = Vec::from_iter((0..3_000).map(|time| format!("{PERIOD}{time:05}.CA1")));
        for key in &keys {
            fs::write(root.join(key), "").unwrap();
        }

        let list = || {
            let mut walk = Walk::new(&keys[1_289], 20);
            walk.visit(&root.join("index"), "index/").unwrap();
            assert!(walk.keys.iter().eq(&keys[1_290..1_310]));
            walk
        };
        assert_eq!(list().flat_period, Some(period.clone()));

        let moves_left = std::cell::Cell::new(1_500);
        nest_files(&period, &|| moves_left.replace(moves_left.get() - 1) > 0).unwrap();
        assert!(list().flat_period.is_some());

        nest_files(&period, &|| true).unwrap();
        let walk = list();
        assert_eq!(walk.flat_period, None);
        assert!(walk.names_read < 300, "{}", walk.names_read);

        // The directories of expired files are removed.
        fs::create_dir(period.join("999")).unwrap();
        let mut walk = Walk::new(&keys[2_990], 20);
        walk.visit(&period, PERIOD).unwrap();
        assert!(walk.keys.len() == 9 && !period.join("999").exists());
        fs::remove_dir_all(root).unwrap();
    }
}
