//! How the applications' states and task payloads are encoded in a call's record.
//!
//! Stores and other members read these bytes, so no layout may change. postcard is positional: the
//! order of fields and variants is fixed, also in the types that a layout contains. The modules
//! here implement `Serialize`, `Deserialize`, `encode` and `decode` for types that have more fields
//! than their positional layout. No other module imports them.
//!
//! | Module | Encodes | A new field goes into |
//! |---|---|---|
//! | `b2bua` | the state of the B2BUA | a tagged field |
//! | `hooks` | what precedes the user's state in a B2BUA with hooks | a tagged field |
//! | `relay` | the states of relayed calls, and their requests to the engine | a tagged field |
//! | `media` | media steps, their results, uploads and exits from rooms | a tagged field |
//! | `remote` | the state of a webhook application | the JSON that follows the layout |
//! | `routing` | parts of forking and of the header policy | the state that contains them |

mod b2bua;
mod hooks;
mod media;
mod relay;
mod remote;
mod routing;

use callring_base::extension::{ExtensionError, Extensions, Tag};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::common::is_default;

/// Stores a tagged field unless it has its default, which [`get`] returns for a missing one.
fn set<T: Serialize + Default + PartialEq>(fields: &mut Extensions, tag: Tag, value: &T) {
    if !is_default(value) {
        fields.set(tag, value);
    }
}

fn get<T: DeserializeOwned + Default>(fields: &Extensions, tag: Tag) -> Result<T, ExtensionError> {
    Ok(fields.get(tag)?.unwrap_or_default())
}

/// Encodes a positional layout, followed by the tagged fields.
fn encode(layout: &impl Serialize, fields: &Extensions) -> Vec<u8> {
    let mut bytes = postcard::to_vec(layout).expect("writing to a Vec cannot fail");
    bytes.extend(fields.encode());
    bytes
}
