//! Paths of earlier releases for items that have moved.

mod sdp;

#[doc(hidden)]
#[allow(deprecated)]
pub use crate::node::NodeHandle;

/// The built-in applications, from the crate `callring-apps`.
pub mod apps {
    #[doc(inline)]
    pub use callring_apps::*;

    #[doc(hidden)]
    pub use callring_apps::media_commands as sound;

    #[doc(hidden)]
    pub mod sdp {
        #[allow(deprecated)]
        pub use crate::legacy::sdp::*;
    }
}

#[doc(hidden)]
#[deprecated(note = "a task may return any `Result<impl Into<Bytes>, impl Into<BoxError>>`")]
pub type TaskResult = crate::tasks::TaskResult;
