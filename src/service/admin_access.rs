//! Loads the access rules of the admin interface, at startup and at each reload.
//!
//! Without a token file, only root and the node's user have access. An SSH tunnel connects as
//! another user, so the node keeps a read-only token for the web page in its state directory.

use std::path::Path;

use callring_runtime::pki;
use data_encoding::HEXLOWER;

use crate::admin::{Access, Tokens};
use crate::config::{Config, Env};

/// The name of the read-only token's file in the state directory.
const READ_TOKEN_FILE: &str = "admin-read.token";

/// Reads the files that `[admin]` names, or else the read-only token.
pub(super) fn load(config: &Config, env: &Env) -> Result<Access, String> {
    let access = config
        .admin
        .access(&config.name)
        .map_err(|error| error.to_string())?;
    let (None, Some(dir)) = (&config.admin.token_file, env.state_directory()) else {
        return Ok(access);
    };

    let path = dir.join(READ_TOKEN_FILE);
    match read_or_create_token(&path) {
        Ok(tokens) => Ok(access.with_generated_token(tokens, path)),
        // Calls do not depend on the token, so the node runs without it.
        Err(reason) => {
            tracing::warn!(why = reason, "the admin interface has no read-only token");
            Ok(access)
        }
    }
}

fn read_or_create_token(path: &Path) -> Result<Tokens, String> {
    if !path.exists() {
        let mut random = [0; 24];
        getrandom::fill(&mut random)
            .map_err(|error| format!("cannot get random numbers: {error}"))?;
        let line = format!("{}\n", HEXLOWER.encode(&random));
        pki::write_new(path, &line).map_err(|error| error.to_string())?;
    }

    let text = pki::secret(path).map_err(|error| error.to_string())?;
    Tokens::parse_generated(&text).map_err(|reason| format!("{}: {reason}", path.display()))
}
