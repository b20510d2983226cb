//! Unit tests of an application and its failover, on a cluster in memory and in virtual time.
//!
//! The nodes run callring's real SIP stack and replication, with a node's defaults. The test plays
//! the endpoints and the external services. It needs no socket, thread or async runtime, and every
//! run is the same.
//!
//! ```toml
//! [dev-dependencies]
//! callring = { version = "0.2", default-features = false, features = ["testing"] }
//! ```
//!
//! This test runs many times, and each time the call's owner dies at another step. It would
//! fail, and name the step, if the application kept its count outside its `State`.
//!
//! ```
//! use callring::testing::kill_owner_at_every_step;
//! use callring::{App, Call, Event, Media, Reply};
//!
//! struct Digits;
//!
//! impl App for Digits {
//!     type State = u32;
//!
//!     fn name(&self) -> &'static str {
//!         "digits"
//!     }
//!
//!     fn on_event(&self, call: &mut Call<'_, u32>, event: Event) {
//!         if let Event::Request { id, message, .. } = event {
//!             *call.state += u32::from(message.digit().is_some());
//!             call.respond(id, Reply::accept(&message, &Media::silent()));
//!         }
//!     }
//! }
//!
//! kill_owner_at_every_step(|| Digits, |cluster| {
//!     let caller = cluster.call("sip:digits@example.com");
//!     caller.expect_response(200);
//!     caller.dtmf('1');
//!     caller.dtmf('2');
//!     assert_eq!(cluster.state::<u32>(&caller), 2);
//!     caller.hang_up();
//! });
//! ```
//!
//! # Where to start
//!
//! - **Start a cluster** with [`Cluster::start`] or [`kill_owner_at_every_step`]. [`Setup`] has the
//!   replication policy.
//! - **Place a call** with [`Cluster::call`], from a URI or an [`Invite`]. Then use
//!   [`Endpoint::expect_response`], [`Endpoint::cancel`] and [`Endpoint::hang_up`].
//! - **Receive a call** that the application dials with [`Cluster::expect_call`]. Then use
//!   [`Endpoint::ring`], [`Endpoint::answer`] or [`Endpoint::reject`].
//! - **Send requests** with [`Endpoint::dtmf`], [`Endpoint::reinvite`] and [`Endpoint::send`].
//! - **Receive requests** with [`Endpoint::expect_request`] and [`Endpoint::expect_hang_up`].
//! - **Act as a service** with [`Cluster::expect_task`], and then [`StartedTask::complete`] or
//!   [`StartedTask::fail`].
//! - **Act as the embedding program** with [`Cluster::originate`] and [`Cluster::signal`].
//! - **Kill a node** with [`Cluster::kill_owner`] or [`Cluster::kill`].
//! - **Test an upgrade** with [`Cluster::deploy`], and then [`Cluster::stop`] or [`Cluster::kill`]
//!   for each node.
//! - **Inspect the result** with [`Cluster::state`], [`Cluster::shared`], [`Cluster::tasks`],
//!   [`Cluster::expect_cdr`] and [`Endpoint::received`].
//!
//! # Time
//!
//! Each action lets 20 ms pass for its immediate effects, and a kill takes 0.6 s more. A method
//! that waits does so for up to a minute, and also finds what has happened before it was called.
//! Call [`Cluster::advance`] first if an event is further away.
//!
//! # Failures
//!
//! A method that fails panics at the line of the test, and shows the message flow. The test also
//! fails if the application panics, or if a node cannot deserialise the state of a call.
//!
//! # Limits
//!
//! - The cluster has three nodes, which share the UDP address 192.0.2.1:5060. One node fails at a
//!   time, and the network loses nothing else.
//! - Every host name resolves to an IPv4 address.
//! - Endpoints send no media and no credentials, and do not register or support PRACK.
//! - The nodes write CDRs even if the application has no sink for them.

#[doc(inline)]
pub use callring_proto::base::cdr::{Cdr, CdrLeg};
#[doc(inline)]
pub use callring_testkit::testing::{
    Cluster, Endpoint, Invite, Setup, StartedTask, Transaction, kill_owner_at_every_step,
};
