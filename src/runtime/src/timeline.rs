//! Lets tasks add events to the timelines of their calls.

use std::fmt;
use std::sync::{Arc, OnceLock};

use callring_proto::base::ids::CallId;
use callring_proto::io::CallEvent;

type Receiver = dyn Fn(CallId, CallEvent) + Send + Sync;

/// A node's handle to the timelines of its calls. Clones share it.
#[derive(Clone, Default)]
pub struct Timelines(Arc<OnceLock<Box<Receiver>>>);

impl Timelines {
    /// Passes all later events to `receiver`, which must not block. Only the first call counts.
    pub fn connect(&self, receiver: impl Fn(CallId, CallEvent) + Send + Sync + 'static) {
        self.0.get_or_init(|| Box::new(receiver));
    }

    /// Adds an event, if the node keeps timelines.
    pub fn add(&self, call: CallId, event: CallEvent) {
        if let Some(receiver) = self.0.get() {
            receiver(call, event);
        }
    }
}

impl fmt::Debug for Timelines {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Timelines")
    }
}
