//! Key rotation: after the request, all members trust the new key, then use it, then drop the old
//! key.
//!
//! The stage is saved in the file `rotation` and each step is idempotent, so the issuer resumes
//! after a restart. The issuer decides when to advance.
//!
//! A request only creates that file, at [`Stage::Asked`]. The new keys become trusted in
//! [`Stage::Known`], are put to use in [`Stage::Used`], and are the only ones left in
//! [`Stage::Alone`]. Each of these begins only when all members have the files of the stage before,
//! so no member meets a key that it does not trust. The CA and the *locator key*, which protects
//! the call key in tags, change in all three. The secret for stateless tags is simply replaced in
//! [`Stage::Used`].

use std::path::Path;
use std::time::SystemTime;

use rcgen::KeyPair;
use serde::{Deserialize, Serialize};

use super::authority::{Authority, matches_key, split_pem};
use super::bundle::prune_revocations;
use super::generate::{new_ca_certificate, new_key, random, replace_file, write_new};
use super::secrets::SealKey;
use super::{CA_KEY, CA_PEM, CLUSTER_KEY, ClusterSecrets, PkiError, read_secret, tokens};

const ROTATION: &str = "rotation";
const NEXT_KEY: &str = "ca.key.next";

/// The stage that the issuer's files have reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Stage {
    /// The rotation was requested, and no key has changed yet.
    Asked,
    /// The new keys are trusted.
    Known,
    /// The new keys are in use.
    Used,
    /// The old keys have been removed.
    Alone,
}

/// A key rotation in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rotation {
    /// Whether the CA is being rotated.
    pub ca: bool,
    /// The ID of the new locator key, if that key is being rotated.
    pub locator: Option<u8>,
    /// Whether the secret for the tags of stateless responses is being rotated.
    pub stateless: bool,
    /// The current stage.
    pub stage: Stage,
    /// A human-readable description of what the issuer is waiting for.
    pub waits: String,
}

fn secrets(dir: &Path) -> Result<ClusterSecrets, PkiError> {
    let path = dir.join(CLUSTER_KEY);
    let text = read_secret(&path, "`callring init` creates it")?;
    ClusterSecrets::from_toml(&text).map_err(|reason| PkiError::new(&path, reason))
}

/// Ends the rotation in `dir`, if one is under way.
pub(super) fn abandon(dir: &Path) -> Result<(), PkiError> {
    match std::fs::remove_file(dir.join(ROTATION)) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(PkiError::new(&dir.join(ROTATION), error.to_string()))
        }
        _ => Ok(()),
    }
}

impl Rotation {
    /// Returns the rotation in progress in `dir`, if any.
    #[must_use]
    pub fn read(dir: &Path) -> Option<Self> {
        serde_json::from_slice(&std::fs::read(dir.join(ROTATION)).ok()?).ok()
    }

    /// Requests that the issuer rotate the selected keys. `selected` has one flag each for the CA,
    /// the locator key and the secret for stateless tags, in that order.
    ///
    /// # Errors
    /// If a rotation is in progress, or the files cannot be read or written.
    pub fn request(dir: &Path, selected: [bool; 3]) -> Result<(), PkiError> {
        let [ca, locator, stateless] = selected;
        let secrets = secrets(dir)?;
        if locator && secrets.seals.len() > 1 {
            let text =
                "already has two [[seal]] entries; remove the one that no call uses any more";
            return Err(PkiError::new(&dir.join(CLUSTER_KEY), text));
        }

        let rotation = Self {
            ca,
            // The encrypted call key in a tag has four bits for the ID of the locator key.
            locator: locator.then_some((secrets.current + 1) % 16),
            stateless,
            stage: Stage::Asked,
            waits: "the issuer".to_owned(),
        };
        write_new(
            &dir.join(ROTATION),
            &serde_json::json!(rotation).to_string(),
        )
    }

    pub(crate) fn write(&self, dir: &Path) -> Result<(), PkiError> {
        replace_file(&dir.join(ROTATION), &serde_json::json!(self).to_string()).map(drop)
    }

    /// Advances to the next stage, or ends the rotation after the last one.
    pub(crate) fn advance(mut self, dir: &Path, now: SystemTime) -> Result<(), PkiError> {
        self.stage = match self.stage {
            Stage::Asked => Stage::Known,
            Stage::Known => Stage::Used,
            Stage::Used => Stage::Alone,
            Stage::Alone => {
                return std::fs::remove_file(dir.join(ROTATION))
                    .map_err(|error| PkiError::new(dir, error.to_string()));
            }
        };

        let mut secrets = secrets(dir)?;
        if self.ca {
            self.rotate_ca(dir, &secrets.cluster, now)?;
        }

        self.rotate_secrets(&mut secrets)
            .map_err(|reason| PkiError::new(dir, reason))?;

        Authority::read(dir)?.write_next_generation(&secrets)?;
        self.waits = "the members".to_owned();
        self.write(dir)
    }

    /// Changes the locator keys and the stateless secret for the stage that has just begun.
    /// `secrets.seals` lists the locator keys, and `secrets.current` is the ID of the one in use.
    /// Fails if the system's random number generator does.
    fn rotate_secrets(&self, secrets: &mut ClusterSecrets) -> Result<(), String> {
        match (self.locator, self.stage) {
            // If this step is repeated after a crash, the second key may exist already.
            (Some(id), Stage::Known) if secrets.seals.len() == 1 => {
                secrets.seals.push(SealKey { id, key: random()? });
            }
            (Some(id), Stage::Used) => secrets.current = id,
            (Some(id), Stage::Alone) => secrets.seals.retain(|seal| seal.id == id),
            _ => {}
        }

        if self.stateless && self.stage == Stage::Used {
            secrets.stateless = random()?;
        }
        Ok(())
    }

    /// Changes the CA's files for the stage that has just begun. Each step may be repeated after a
    /// crash.
    fn rotate_ca(&self, dir: &Path, cluster: &str, now: SystemTime) -> Result<(), PkiError> {
        let current = Authority::read(dir)?;
        let next = dir.join(NEXT_KEY);
        let failed = |error: &dyn std::fmt::Display| PkiError::new(&next, error.to_string());

        match self.stage {
            Stage::Known => {
                if !next.exists() {
                    replace_file(&next, &new_key(dir)?.serialize_pem())?;
                }
                let key = KeyPair::from_pem(&read_secret(&next, "it was just created")?);
                let key = key.map_err(|error| failed(&error))?;
                if !split_pem(&current.ca_pem).any(|pem| matches_key(pem, &key)) {
                    let both = current.ca_pem + &new_ca_certificate(dir, &key, cluster, now)?;
                    replace_file(&dir.join(CA_PEM), &both)?;
                }
            }
            Stage::Used if next.exists() => {
                for token in tokens::list(dir, now) {
                    tokens::revoke(dir, &token.id)?; // the token pins the old CA
                }
                std::fs::rename(&next, dir.join(CA_KEY)).map_err(|error| failed(&error))?;
            }
            Stage::Alone => {
                replace_file(&dir.join(CA_PEM), &current.signing_ca_pem)?;
                prune_revocations(dir, "", &current.signing_ca_pem)?;
            }
            Stage::Asked | Stage::Used => {}
        }
        Ok(())
    }
}
