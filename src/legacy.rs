//! Paths of earlier releases for items that have moved.

/// The built-in applications, from the crate `callring-apps`.
pub mod apps {
    #[doc(inline)]
    pub use callring_apps::*;
}
