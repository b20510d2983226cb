//! The lasting keys of a standalone node, by which it recognises the dialogs in its store.

use std::io::ErrorKind;
use std::path::Path;

use callring_proto::sip::locator::SealKeys;

use super::generate::replace_file;
use super::{ClusterSecrets, PkiError};

/// The file has the format of `cluster.key`. Its name is not that of any file of a PKI directory.
const FILE: &str = "standalone.secrets";

/// Reads the keys in `dir`, or creates them. A damaged file is replaced, because the node would
/// otherwise not start. The store is then archived like that of another cluster.
pub(crate) fn standalone_keys(dir: &Path) -> Result<SealKeys, PkiError> {
    let path = dir.join(FILE);
    let failed = |text: String| PkiError::new(&path, text);

    match std::fs::read(&path) {
        Ok(bytes) => match ClusterSecrets::from_toml(&String::from_utf8_lossy(&bytes)) {
            Ok(secrets) => return secrets.seal_keys().map_err(failed),
            Err(error) => tracing::warn!(
                file = %path.display(),
                error,
                "the node's keys are damaged, so it creates new ones and restores no records"
            ),
        },
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => return Err(failed(format!("cannot be read: {error}"))),
    }

    let secrets = ClusterSecrets::generate("standalone").map_err(failed)?;
    replace_file(&path, &secrets.to_toml())?;
    secrets.seal_keys().map_err(failed)
}
