//! A call's media state, and the messages that it exchanges with a media engine
//! (rtpengine). Nothing here depends on an application: `b2bua::media_relay` drives a
//! [`relay_session`], and `remote::media_control` drives a [`line_session`] and the [`ivr`] state.
//!
//! A relay session passes the media between two bridged legs. In a line session, each leg has its
//! own line.

mod bundle;
pub mod clauses;
pub(crate) mod codecs;
pub mod commands;
pub mod conference;
pub mod conversation;
pub mod detection;
pub(crate) mod dtmf;
pub(crate) mod interworking;
pub(crate) mod ivr;
pub(crate) mod line_session;
pub(crate) mod payload_types;
pub(crate) mod profile;
pub(crate) mod relay_session;
pub(crate) mod sdp;
pub mod speech;
mod stream_reporter;
