//! Writes a JSON field under its name and under the name that it had in an earlier release.

/// Defines a module for `#[serde(flatten, with = "MODULE")]` on a field of the type `$value`. It
/// writes the value under both `$key` and `$former`. It reads only `$former`, which nodes of every
/// release send.
#[macro_export]
macro_rules! with_former_key {
    ($module:ident, $value:ty, $key:ident, $former:ident) => {
        mod $module {
            use serde::ser::SerializeMap as _;
            use serde::{Deserialize, Deserializer, Serialize, Serializer};

            pub(super) fn serialize<S: Serializer>(
                value: &impl Serialize,
                to: S,
            ) -> Result<S::Ok, S::Error> {
                let mut map = to.serialize_map(Some(2))?;
                map.serialize_entry(stringify!($former), value)?;
                map.serialize_entry(stringify!($key), value)?;
                map.end()
            }

            pub(super) fn deserialize<'de, D: Deserializer<'de>>(
                from: D,
            ) -> Result<$value, D::Error> {
                #[derive(Deserialize)]
                struct Field {
                    $former: $value,
                }
                Field::deserialize(from).map(|field| field.$former)
            }
        }
    };
}
pub use with_former_key;
