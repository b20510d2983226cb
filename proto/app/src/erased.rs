//! Type-erased applications, as the shard runs them, and the versioned encoding of their state.
//!
//! A node runs several applications with different state types. [`AnyApp`] lets the shard hold each
//! call's state as a `dyn Any`. The blanket implementation downcasts the state again. The state is
//! encoded into the call's record.

use std::any::Any;
use std::cmp::Ordering;
use std::panic::catch_unwind;

use bytes::Bytes;
use callring_base::extension::PostcardError;
use callring_base::{error::BoxError, ids::CallId, peer::PeerRules, task::TaskId};
use callring_queues::{ListedAgents, Ticket, WaitingDial};
use callring_sip::{effect::LegId, leg::Dial};

use crate::call::{Call, CallContext, Command};
use crate::peer_table::PeerTable;
use crate::{application::App, event::Event, inactivity::MediaEndpoint};

/// An error in decoding an application's state from a record.
#[derive(Debug, thiserror::Error)]
pub enum AppStateError {
    /// The bytes do not match the layout of their version.
    #[error(
        "cannot decode the application's state, which has changed without a new STATE_VERSION or \
         has a type that postcard does not support: {0:?}"
    )]
    Body(#[from] PostcardError),
    /// The state's version is newer than this build's.
    #[error("the state has version {found}, but this build has version {known}")]
    Newer {
        /// The version in the record.
        found: u16,
        /// The version that this build writes.
        known: u16,
    },
    /// [`App::upgrade`] has returned `None` for this version.
    #[error("App::upgrade does not convert version {0} of the state")]
    NotUpgraded(u16),
    /// [`App::upgrade`] or the state's `Deserialize` has panicked.
    #[error("the application panicked while it decoded version {0} of the state")]
    Panicked(u16),
    /// The node does not have the application.
    #[error("the application does not exist on this node")]
    Missing,
}

/// An object-safe form of [`App`] with the state type erased. Every `App` implements it.
pub trait AnyApp: Send + Sync {
    /// See [`App::name`].
    fn name(&self) -> &str;
    /// See [`App::event_packages`].
    fn event_packages(&self) -> &'static [&'static str];
    /// See [`App::FORWARDS_INVITES`].
    fn forwards_invites(&self) -> bool;
    /// See [`App::FORWARDS_EVENTS`].
    fn forwards_events(&self) -> bool {
        false
    }
    /// See [`App::LINGERS`].
    fn lingers(&self) -> bool;
    /// See [`App::check_originate`].
    ///
    /// # Errors
    /// The reason for rejecting the originate request.
    fn check_originate(&self, order: &[u8]) -> Result<(), BoxError>;
    /// See [`App::payload`].
    fn payload(&self, key: CallId, state: &(dyn Any + Send), id: TaskId) -> Bytes;
    /// See [`App::version`].
    fn version(&self, state: &(dyn Any + Send)) -> Option<String>;
    /// See [`App::leg_of_media`].
    #[doc(hidden)]
    fn leg_of_media(&self, _state: &(dyn Any + Send), _endpoint: MediaEndpoint) -> Option<LegId> {
        None
    }
    /// See [`App::tickets`].
    #[doc(hidden)]
    fn tickets(&self, _state: &(dyn Any + Send)) -> Vec<Ticket> {
        Vec::new()
    }
    /// See [`App::waiting_dial`].
    #[doc(hidden)]
    fn waiting_dial(&self, _state: &(dyn Any + Send)) -> Option<WaitingDial> {
        None
    }
    /// See [`App::configured_queue`].
    #[doc(hidden)]
    fn configured_queue(&self) -> Option<&ListedAgents> {
        None
    }
    /// See [`App::awaited_trunks`].
    #[doc(hidden)]
    fn awaited_trunks(&self, _order: &[u8], _peers: &PeerTable) -> Vec<String> {
        Vec::new()
    }
    /// See [`App::redial_targets`].
    fn redial_targets<'s>(
        &self,
        _state: &'s (dyn Any + Send),
        _leg: LegId,
    ) -> Option<&'s [String]> {
        None
    }
    /// See [`App::on_reconciled`].
    #[doc(hidden)]
    fn on_reconciled(&self, _state: &mut (dyn Any + Send)) {}
    /// See [`App::peers`].
    fn peers(&self) -> Vec<PeerRules>;
    /// See [`App::STATE_VERSION`].
    fn state_version(&self) -> u16;
    /// Returns the default state for a new call.
    fn fresh(&self) -> Box<dyn Any + Send>;
    /// See [`App::begin`].
    ///
    /// # Errors
    /// The reason for rejecting the originate request.
    fn begin(&self, order: &[u8]) -> Result<(Dial, Box<dyn Any + Send>), BoxError>;
    /// Decodes the state from a record, upgrading it if its version is older.
    ///
    /// # Errors
    /// If the version is not supported, the bytes do not decode or the application panics.
    fn decode(&self, version: u16, bytes: &[u8]) -> Result<Box<dyn Any + Send>, AppStateError>;
    /// Encodes the state for a record.
    fn encode(&self, state: &(dyn Any + Send)) -> Vec<u8>;
    /// Formats the state with `Debug`.
    fn describe(&self, state: &(dyn Any + Send)) -> String;
    /// See [`App::on_event`].
    fn on_event(
        &self,
        context: CallContext<'_>,
        state: &mut (dyn Any + Send),
        commands: &mut Vec<(LegId, Command)>,
        event: Event,
    );
}

impl<A: App> AnyApp for A {
    fn name(&self) -> &str {
        App::name(self)
    }

    fn event_packages(&self) -> &'static [&'static str] {
        App::event_packages(self)
    }

    fn forwards_invites(&self) -> bool {
        A::FORWARDS_INVITES
    }

    fn forwards_events(&self) -> bool {
        A::FORWARDS_EVENTS
    }

    fn lingers(&self) -> bool {
        A::LINGERS
    }

    fn check_originate(&self, order: &[u8]) -> Result<(), BoxError> {
        App::check_originate(self, order)
    }

    fn payload(&self, key: CallId, state: &(dyn Any + Send), id: TaskId) -> Bytes {
        match state.downcast_ref() {
            Some(state) => App::payload(self, key, state, id),
            None => Bytes::new(),
        }
    }

    fn version(&self, state: &(dyn Any + Send)) -> Option<String> {
        App::version(self, state.downcast_ref()?)
    }

    fn leg_of_media(&self, state: &(dyn Any + Send), endpoint: MediaEndpoint) -> Option<LegId> {
        App::leg_of_media(self, state.downcast_ref()?, endpoint)
    }

    fn tickets(&self, state: &(dyn Any + Send)) -> Vec<Ticket> {
        let state = state.downcast_ref();
        state.map_or_default(|state| App::tickets(self, state))
    }

    fn waiting_dial(&self, state: &(dyn Any + Send)) -> Option<WaitingDial> {
        App::waiting_dial(self, state.downcast_ref()?)
    }

    fn configured_queue(&self) -> Option<&ListedAgents> {
        App::configured_queue(self)
    }

    fn awaited_trunks(&self, order: &[u8], peers: &PeerTable) -> Vec<String> {
        App::awaited_trunks(self, order, peers)
    }

    fn redial_targets<'s>(&self, state: &'s (dyn Any + Send), leg: LegId) -> Option<&'s [String]> {
        App::redial_targets(self, state.downcast_ref()?, leg)
    }

    fn on_reconciled(&self, state: &mut (dyn Any + Send)) {
        if let Some(state) = state.downcast_mut() {
            App::on_reconciled(self, state);
        }
    }

    fn peers(&self) -> Vec<PeerRules> {
        App::peers(self)
    }

    fn state_version(&self) -> u16 {
        A::STATE_VERSION
    }

    fn fresh(&self) -> Box<dyn Any + Send> {
        Box::<A::State>::default()
    }

    fn begin(&self, order: &[u8]) -> Result<(Dial, Box<dyn Any + Send>), BoxError> {
        let (dial, state) = App::begin(self, order)?;
        Ok((dial, Box::new(state)))
    }

    fn decode(&self, version: u16, bytes: &[u8]) -> Result<Box<dyn Any + Send>, AppStateError> {
        let decode = || match version.cmp(&A::STATE_VERSION) {
            // Trailing bytes are no error: they are the extension fields of a later build, or of
            // another variant of a built-in application.
            Ordering::Equal => Ok(postcard::from_bytes::<A::State>(bytes)?),
            Ordering::Less => A::upgrade(version, bytes).ok_or(AppStateError::NotUpgraded(version)),
            Ordering::Greater => Err(AppStateError::Newer {
                found: version,
                known: A::STATE_VERSION,
            }),
        };

        let state = catch_unwind(decode).map_err(|_| AppStateError::Panicked(version))??;
        Ok(Box::new(state))
    }

    fn encode(&self, state: &(dyn Any + Send)) -> Vec<u8> {
        let Some(state) = state.downcast_ref::<A::State>() else {
            return Vec::new();
        };

        postcard::to_vec(state).unwrap_or_else(|error| {
            let app = std::any::type_name::<A>();
            tracing::warn!(app, %error, "cannot serialise a call's state; a takeover will lose it");
            Vec::new()
        })
    }

    fn describe(&self, state: &(dyn Any + Send)) -> String {
        match state.downcast_ref::<A::State>() {
            Some(state) => format!("{state:?}"),
            None => String::new(),
        }
    }

    fn on_event(
        &self,
        context: CallContext<'_>,
        state: &mut (dyn Any + Send),
        commands: &mut Vec<(LegId, Command)>,
        event: Event,
    ) {
        if let Some(state) = state.downcast_mut::<A::State>() {
            App::on_event(self, &mut Call::new(context, state, commands), event);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Counter;

    impl App for Counter {
        type State = (u32, String);
        const STATE_VERSION: u16 = 3;

        fn name(&self) -> &'static str {
            "counter"
        }

        fn upgrade(version: u16, state: &[u8]) -> Option<Self::State> {
            assert_ne!(version, 0, "a bug in the upgrade");
            let count: u32 = (version == 2).then(|| postcard::from_bytes(state))?.ok()?;
            Some((count, "from 2".to_owned()))
        }

        fn on_event(&self, _: &mut Call<'_, Self::State>, _: Event) {}
    }

    #[test]
    fn old_state_is_upgraded_and_unknown_version_is_rejected() {
        let app: &dyn AnyApp = &Counter;
        let read = |version, bytes: &[u8]| match app.decode(version, bytes) {
            Ok(state) => app.describe(state.as_ref()),
            Err(error) => error.to_string(),
        };
        let own = app.encode(&(7_u32, "own".to_owned()));
        let before = postcard::to_vec(&7_u32).expect("a number");
        assert_eq!(read(3, &own), r#"(7, "own")"#);
        assert_eq!(read(2, &before), r#"(7, "from 2")"#);
        assert!(read(1, &before).contains("does not convert version 1"));
        assert!(read(4, &own).contains("has version 4, but this build has version 3"));
        assert!(read(3, &[0xff]).contains("without a new STATE_VERSION"));
        assert!(read(0, &before).contains("panicked"));
    }
}
