//! The files that the issuer sends to a joining node besides its keys: the configuration, and the
//! files that it names. The token's record lists them, so a request cannot choose a path.

use std::path::PathBuf;

use data_encoding::BASE64;
use serde::{Deserialize, Serialize};

use crate::util::text_file::read_bytes;

/// The limit on the total size of the files.
pub const BYTES_MAX: u64 = 32 << 20;
/// The limit on their number.
pub const COUNT_MAX: usize = 4_096;

/// A file, which may hold a secret.
#[derive(Serialize, Deserialize)]
pub struct SharedFile {
    /// Its absolute path on the issuer. The receiver must check it.
    pub path: PathBuf,
    base64: String,
}

impl SharedFile {
    /// Decodes the content.
    ///
    /// # Errors
    /// If the issuer has sent invalid base64.
    pub fn content(&self) -> Result<Vec<u8>, String> {
        BASE64
            .decode(self.base64.as_bytes())
            .map_err(|error| format!("{}: was damaged in transit: {error}", self.path.display()))
    }
}

/// Reads the files at `paths`.
pub(super) fn read(paths: &[PathBuf]) -> Result<Vec<SharedFile>, String> {
    let mut total = 0;
    let mut files = Vec::new();
    for path in paths {
        let content = read_bytes(path, BYTES_MAX)
            .map_err(|error| format!("a file on the issuer is unusable: {error}"))?;
        total += content.len() as u64;
        if total > BYTES_MAX {
            let limit = BYTES_MAX >> 20;
            return Err(format!(
                "the files have grown beyond {limit} MiB; create a new token"
            ));
        }

        files.push(SharedFile {
            path: path.clone(),
            base64: BASE64.encode(&content),
        });
    }
    Ok(files)
}
