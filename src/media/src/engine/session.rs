//! Sends the commands of one step of one call to its engine.
//!
//! A member that takes a call over repeats the step that the previous owner has not completed. Each
//! command has a cookie, which is its transaction ID. The cookies are derived from the call, the
//! step and the command's position in it. The engine replays its response to a cookie that it has
//! seen, so nothing is executed twice.

use std::net::SocketAddr;

use callring_proto::app::TaskRun;
use callring_proto::base::ids::CallId;
use callring_runtime::util::locked;
use serde_json::{Value, json};

use super::{Engine, hash};

/// Why a media engine command failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MediaError {
    /// The engine is down or does not have the call.
    #[error("the media engine is down or has lost the call")]
    Lost,
    /// The command was rejected, for this human-readable reason.
    #[error("{0}")]
    Refused(String),
    /// The engine has reached a load limit or has no free ports. It no longer has the call.
    #[error("the media engine is full: {0}")]
    Full(String),
}

impl MediaError {
    /// Takes a refusal for success, and returns any other error.
    pub(crate) fn ignore_refusal(self) -> Result<(), Self> {
        match self {
            Self::Refused(_) => Ok(()),
            Self::Lost | Self::Full(_) => Err(self),
        }
    }
}

/// Sends the engine commands of one step.
#[derive(Debug)]
pub struct EngineSession<'a> {
    pub(crate) engine: &'a Engine,
    pub(crate) key: CallId,
    /// The common prefix of the step's cookies.
    cookie: String,
    commands_sent: u32,
}

fn parse_address(host: &Value, port: &Value) -> Option<SocketAddr> {
    Some(SocketAddr::new(
        host.as_str()?.parse().ok()?,
        port.as_u64()?.try_into().ok()?,
    ))
}

/// Returns whether the SDP uses ICE and DTLS without `tls-id`, as that of a browser does. Such an
/// endpoint keeps its DTLS association when its ICE credentials change, but by default the engine
/// closes it. After a move, the handshake can finish before the new credentials arrive.
fn keeps_dtls_on_ice_restart(sdp: &str) -> bool {
    sdp.contains("\na=ice-ufrag:")
        && sdp.contains("\na=fingerprint:")
        && !sdp.contains("\na=tls-id:")
}

impl<'a> EngineSession<'a> {
    /// Starts the call's step with this number, and tracks the call on this engine. Until
    /// [`EngineSession::free`], this member signals
    /// [`Lost`](callring_apps::media_commands::MediaEvent::Lost) to the call if the engine loses
    /// it.
    #[must_use]
    pub fn new(engine: &'a Engine, run: &TaskRun, number: u32) -> Self {
        locked(&engine.tracked_calls).insert(run.key);

        // The two sides of a partition may use one number for different steps.
        let step = hash(&[&run.task.payload]) >> 32;
        Self {
            engine,
            key: run.key,
            cookie: format!("{}-{number}-{step:x}", run.key),
            commands_sent: 0,
        }
    }

    /// Starts a session that belongs to no call, under a random key.
    pub(crate) fn for_test_call(engine: &'a Engine) -> Self {
        let cookie = engine.ng.new_cookie();
        let key = u128::from(hash(&[cookie.as_bytes()]));
        Self {
            engine,
            key: CallId::from_bytes(key.to_be_bytes()),
            cookie,
            commands_sent: 0,
        }
    }

    /// Queries the state of the RTP stream of a tag. The result is null if the engine does not know
    /// the tag.
    pub(crate) async fn query_stream(&self, tag: &str) -> Result<Value, MediaError> {
        let query = json!({"command": "query", "from-tag": tag});
        let response = self.engine.request_uncached(self.key, query).await?;
        Ok(response["tags"][tag]["medias"][0]["streams"][0].clone())
    }

    /// Queries the address on which the engine receives from this tag. The address in the engine's
    /// SDP cannot be used instead: behind NAT it is the public one, which the engine itself may be
    /// unable to reach.
    pub(crate) async fn local_address(&self, tag: &str) -> Result<SocketAddr, MediaError> {
        let stream = self.query_stream(tag).await?;
        parse_address(&stream["local address"], &stream["local port"]).ok_or_else(|| {
            MediaError::Refused("the media engine returned no address and port".into())
        })
    }

    /// Queries the address in the last SDP of this tag.
    pub(crate) async fn remote_address(&self, tag: &str) -> Result<Option<SocketAddr>, MediaError> {
        let endpoint = &self.query_stream(tag).await?["advertised endpoint"];
        Ok(parse_address(&endpoint["address"], &endpoint["port"]))
    }

    /// Queries whether the packets of this tag come from another host than its SDP has.
    pub(crate) async fn is_behind_nat(&self, tag: &str) -> Result<bool, MediaError> {
        let stream = self.query_stream(tag).await?;
        Ok(stream["endpoint"]["address"] != stream["advertised endpoint"]["address"])
    }

    /// Adds `variant` to the cookies of the following commands. If a previous owner has sent those
    /// commands with another `variant`, the engine executes them again instead of replaying its
    /// responses.
    pub(crate) fn vary_cookies(&mut self, variant: impl std::fmt::Display) {
        self.cookie = format!("{}-{variant}", self.cookie);
    }

    /// Returns a number that differs between commands, but not when a step is repeated.
    pub(crate) fn unique_number(&self) -> u32 {
        hash(&[self.cookie.as_bytes(), &self.commands_sent.to_be_bytes()]) as u32
    }

    /// Executes a command with these fields and the call's `call-id`. It waits for as long as the
    /// engine is up.
    ///
    /// # Errors
    /// [`MediaError`], if the engine rejects the command or has lost the call.
    pub async fn request(&mut self, command: &str, fields: Value) -> Result<Value, MediaError> {
        let (cookie, fields) = self.prepare(command, fields);
        self.engine.request(&cookie, &fields).await
    }

    /// Returns the cookie and all fields of the step's next command.
    pub(crate) fn prepare(&mut self, command: &str, mut fields: Value) -> (String, Value) {
        self.commands_sent += 1;
        fields["command"] = command.into();
        fields["call-id"] = format!("{}{}", self.engine.call_id_prefix, self.key).into();

        // An offer or answer without `TOS` would reset the call to the engine's default.
        if let (Some(dscp), "offer" | "answer") = (self.engine.config().dscp, command) {
            fields["TOS"] = dscp.tos().into();
        }
        if command == "offer" {
            fields["supports"] = json!(["load limit"]);
        }

        if fields["sdp"]
            .as_str()
            .is_some_and(keeps_dtls_on_ice_restart)
        {
            let mut flags = fields["flags"].as_array().cloned().unwrap_or_default();
            flags.push("no-tls-id".into());
            fields["flags"] = flags.into();
        }

        let cookie = format!(
            "{}-{}{}",
            self.cookie,
            self.commands_sent,
            command.replace(' ', "")
        );
        (cookie, fields)
    }

    /// Executes an `offer` or `answer` command and returns the resulting SDP.
    ///
    /// # Errors
    /// [`MediaError`], if the command fails or returns no SDP.
    pub async fn describe(&mut self, command: &str, fields: Value) -> Result<String, MediaError> {
        match self.request(command, fields).await?["sdp"].as_str() {
            Some(description) => Ok(description.to_owned()),
            None => Err(MediaError::Refused(
                "the media engine returned no SDP".into(),
            )),
        }
    }

    /// Reads the counters of the call's endpoints, which are lost when those are deleted.
    pub(crate) async fn sample_quality(&self) {
        self.engine.sample_quality(self.key).await;
    }

    /// Deletes the call on the engine after `after_s` seconds. Errors are ignored.
    pub async fn free(mut self, after_s: u32) {
        self.sample_quality().await;
        locked(&self.engine.tracked_calls).remove(&self.key);
        let _ = self
            .request("delete", json!({"delete-delay": after_s}))
            .await;
    }
}
