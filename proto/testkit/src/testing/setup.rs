//! The applications and the policy with which a test cluster starts.

use std::fmt;
use std::rc::Rc;

use callring_proto::app::Apps;
use callring_proto::cluster::policy::Replication;

/// Creates the applications of one node.
pub(super) type Build = Rc<dyn Fn() -> Apps>;

pub(super) fn build<A: Into<Apps>>(factory: impl Fn() -> A + 'static) -> Build {
    Rc::new(move || factory().into())
}

/// The configuration of a [`Cluster`](super::Cluster). A function that returns an application
/// converts into it.
#[derive(Clone)]
pub struct Setup {
    pub(super) build: Build,
    pub(super) replication: Replication,
}

impl Setup {
    /// Configures nodes with a node's defaults. `factory` returns an `App` or `Apps`, and is called
    /// each time that a node starts. As in production, the nodes thus share no instance.
    pub fn new<A: Into<Apps>>(factory: impl Fn() -> A + 'static) -> Self {
        Self {
            build: build(factory),
            replication: Replication::default(),
        }
    }

    /// Sets the replication policy. Its `silence` has no effect, because the test cluster always
    /// detects a failure after 50 ms.
    #[must_use]
    pub fn replication(mut self, policy: Replication) -> Self {
        self.replication = policy;
        self
    }
}

impl<A: Into<Apps>, F: Fn() -> A + 'static> From<F> for Setup {
    fn from(factory: F) -> Self {
        Self::new(factory)
    }
}

impl fmt::Debug for Setup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Setup")
            .field("replication", &self.replication)
            .finish_non_exhaustive()
    }
}
