//! [`Call`], through which an application queries its call, and the commands that it queues.
//!
//! A `Call` exists for one event. Its queries read a [`CallContext`], and its actions only append a
//! [`Command`], which callring executes after the event. An application therefore does no IO, and
//! never sees the effect of its own commands within the same event.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use callring_base::cdr::CdrTransfer;
use callring_base::error::SignalRejection;
use callring_base::ids::{CallId, MemberId};
use callring_base::reason::Outcome;
use callring_base::task::{Task, TaskId};
use callring_base::time::Instant;
use callring_sip::call::SipCall;
use callring_sip::dialog::Dialog;
use callring_sip::effect::{LegId, RequestId};
use callring_sip::leg::{Dial, HangupOptions, Leg, Reply};
use callring_sip::locator::Sealer;
use callring_sip::{Message, Method};

use crate::inactivity::MediaEndpoint;
use crate::peer_table::{PeerLimitExceeded, PeerTable};
use crate::source::Source;
#[cfg(doc)]
use crate::{App, Event};

/// Identifies an application timer within one call.
pub type TimerId = u16;

/// An in-dialog request to send. callring adds the CSeq and the dialog's other header fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InDialogRequest {
    /// The request's method.
    pub method: Method,
    /// Additional header fields.
    pub headers: Vec<(String, String)>,
    /// Content-Type and body.
    pub body: Option<(String, Bytes)>,
}

/// A target that was not dialled.
#[derive(Clone, Debug)]
pub struct SkippedTarget {
    /// The INVITE that was not sent.
    pub dial: Dial,
    /// The target's peer.
    pub peer: String,
}

/// An action that an application requests. The methods of [`Call`] create these.
#[derive(Clone, Debug)]
pub enum Command {
    /// Responds to a request.
    Respond(RequestId, Reply),
    /// Keeps pending a request that the previous owner had not responded to.
    Keep(RequestId),
    /// Sends an in-dialog request. The number is its *mark*, which the application chooses and gets
    /// back with the responses.
    Request(u32, InDialogRequest),
    /// Cancels the re-INVITE with this mark.
    TakeBack(u32),
    /// Supplies the SDP answer to an offer that arrived in a response.
    Answer(Bytes),
    /// Sends a NOTIFY for a REFER: the REFER's CSeq number, the status line, and whether this
    /// NOTIFY is the last.
    Notify(u32, String, bool),
    /// Delays the ACK until the SDP answer to the offer in a 2xx is supplied.
    AwaitAnswer,
    /// Notifies the subscriber of a new state: Content-Type and body.
    Publish(String, Bytes),
    /// Ends the leg with BYE, CANCEL or a failure response, as its state requires, and with these
    /// options.
    HangUp(HangupOptions),
    /// Ends all legs.
    HangUpAll,
    /// Starts an outgoing leg.
    Dial(Box<Dial>),
    /// Looks up this user's bindings.
    FindPhones(String),
    /// Starts or restarts a timer.
    SetTimer(TimerId, Duration),
    /// Cancels a timer.
    CancelTimer(TimerId),
    /// Runs a task, replacing any task with the same id.
    RunTask(TaskId, Task),
    /// Discards a task's outcome.
    CancelTask(TaskId),
    /// Sends a signal to a call.
    Signal(CallId, Bytes),
    /// Rejects the signal that is being handled.
    RefuseSignal(SignalRejection),
    /// Counts the leg towards the call limits of the peer with this name.
    Enter(String),
    /// Like `Enter`, for a leg that the host of the queues has paced. It uses none of this shard's
    /// share of `max_cps`.
    #[doc(hidden)]
    EnterPaced(String),
    /// Names the registered user whose phone the leg rings.
    #[doc(hidden)]
    NameCallee(String),
    /// Adds a wait in a queue or for a trunk to the CDR.
    #[doc(hidden)]
    AddWait(Duration),
    /// Records a call attempt that exceeded this peer's limit.
    PeerLimitExceeded(String, PeerLimitExceeded),
    /// Gives the reason for the call's end. With a status, the reason applies only if the call is
    /// rejected with that status.
    Explain(Option<u16>, Outcome),
    /// Names the call's route in its CDR and its timeline.
    NameRoute(String),
    /// Gives the name and the peer under which the audio quality of an endpoint is reported.
    NameMedia(MediaEndpoint, String, Option<String>),
    /// Reports a target that is not dialled, because its peer is down or at a limit.
    SkipTarget(Box<SkippedTarget>),
    /// Declares that a lingering call will start no further leg. Its CDR is then delivered once its
    /// legs have ended, without waiting for its tasks. A takeover forgets this command.
    ReleaseCdr,
    /// Reports that the response to the call's latest webhook request is invalid, and why.
    InvalidResponse(String),
    /// Adds a problem that the application has logged to `callring why`.
    Warning(String),
    /// Ends the call because user code has panicked. The application has caught the panic, and
    /// still receives the remaining events.
    Panicked,
    /// Reports the stage that a *redial* has reached. A redial replaces an outgoing leg whose
    /// server was lost. The number counts the call's redials.
    Redial(u8, RedialStage),
    /// Reports a change of an audio stream to the log and the trace.
    StreamChanged(String),
    /// Adds a step of the application to the trace.
    Note(String),
    /// Briefly rejects new calls with this peer, so that a redial that waits for the peer's limits
    /// gets the next free capacity.
    AwaitPeer(String),
    /// Advances the cluster-wide counter of the round-robin route with this index.
    TakeTurn(usize),
    /// Makes the CDR record the end of this leg as the end of the call, even if other legs have
    /// ended before it, as in a transfer.
    ContinueCall,
    /// Adds the outcome of a transfer to the CDR.
    Transfer(Box<CdrTransfer>),
    /// Reports the verdict of a server (one address of a peer) on the credentials of the leg's
    /// endpoint: a hash of the claimed identity, and whether the server has rejected the
    /// credentials.
    #[doc(hidden)]
    ServerLogin(u64, bool),
    /// Records which server has sent a digest challenge that is forwarded to the caller: a hash
    /// that identifies the expected retry, and the server's ID.
    #[doc(hidden)]
    ServerChallenge(u64, u32),
    /// Reports a server's response to the credentials in the leg's pending INVITE. The number is a
    /// hash of the claimed identity.
    #[doc(hidden)]
    LoginOutcome(u64, callring_sip::digest::relay::LoginOutcome),
}

/// The progress of replacing a leg whose server was lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RedialStage {
    /// The current leg was lost.
    Started,
    /// The current leg replaces the lost one.
    Connected,
    /// No server has answered within the limits.
    Failed,
    /// The call was hung up meanwhile.
    Cancelled,
}

/// An application's handle on a call during one event.
///
/// Queries show the call as it was when the event was delivered. Commands are queued, and executed
/// in order after [`App::on_event`] returns. Most methods apply to the current leg: see
/// [`Call::leg`] and [`Call::at`].
#[derive(Debug)]
pub struct Call<'a, S> {
    /// The application's state, saved with the call after the event.
    pub state: &'a mut S,
    context: CallContext<'a>,
    commands: &'a mut Vec<(LegId, Command)>,
}

/// The read-only data behind a [`Call`] during one event.
#[derive(Clone, Copy, Debug)]
pub struct CallContext<'a> {
    /// The call key.
    pub id: CallId,
    /// The leg that the event belongs to.
    pub leg: LegId,
    /// All legs of the call.
    pub legs: &'a SipCall,
    /// See [`Call::is_looped_back`].
    pub is_looped_back: bool,
    /// The worker thread's [`PeerTable`], with the peers' call counts and health.
    pub peer_table: &'a PeerTable,
    /// The current time, used for the peer table. `Call` does not expose it.
    pub now: Instant,
    /// When the call started. See [`Call::age`].
    pub started: Instant,
    /// Whether the call gets a CDR or a timeline, so that [`Command::NameRoute`] has an effect.
    pub reports_route: bool,
    /// The call's current owner. See [`Call::random`].
    pub owner: MemberId,
    /// The leg whose remote UA has authenticated, and its user.
    pub user: Option<&'a (LegId, String)>,
    /// Decodes the call key from a tag that this cluster has issued. See [`Call::call_of_dialog`].
    pub sealer: &'a Sealer,
}

impl<'a, S> Call<'a, S> {
    /// Creates the handle for one event. Commands are appended to `commands`, to be executed in
    /// order after the event.
    #[doc(hidden)]
    pub fn new(
        context: CallContext<'a>,
        state: &'a mut S,
        commands: &'a mut Vec<(LegId, Command)>,
    ) -> Self {
        Self {
            state,
            context,
            commands,
        }
    }

    /// Returns the call key, which the command line shows as KEY. It is not the Call-ID.
    #[must_use]
    pub fn id(&self) -> CallId {
        self.context.id
    }

    /// Returns the time since the call started, including time under previous owners.
    #[must_use]
    pub fn age(&self) -> Duration {
        self.context.now.since(self.context.started)
    }

    /// Returns a pseudo-random number that is unpredictable outside the cluster. It is derived from
    /// the call, its owner, the current time and `salt`. Several events can have the same time, so
    /// vary `salt` to get distinct numbers.
    #[must_use]
    pub fn random(&self, salt: u64) -> u64 {
        let CallContext { id, owner, now, .. } = self.context;
        let input = (id, owner, now.since(Instant::START), salt);
        let input = postcard::to_vec(&input).expect("writing to a Vec cannot fail");
        let hash = self.context.sealer.fingerprint(&[b"draw", &input]);
        u64::try_from(hash >> 64).unwrap_or_default()
    }

    /// Returns the current leg: the event's leg, or the one selected with [`Call::at`]. For a
    /// call-level event it is the oldest leg.
    #[must_use]
    pub fn leg(&self) -> LegId {
        self.context.leg
    }

    /// Returns the remaining legs, oldest first.
    #[doc(hidden)]
    pub fn legs(&self) -> impl Iterator<Item = (LegId, &Leg)> {
        self.context.legs.legs()
    }

    /// Returns the leg whose INVITE created the current leg. That is the current leg itself, unless
    /// the INVITE forked into several dialogs (RFC 3261 12.1.2).
    #[must_use]
    pub fn dialled(&self) -> LegId {
        let leg = self.context.leg;
        self.context.legs.root(leg).unwrap_or(leg)
    }

    /// Returns a handle on the same call with `leg` as the current leg.
    pub fn at(&mut self, leg: LegId) -> Call<'_, S> {
        let mut context = self.context;
        context.leg = leg;
        Call::new(context, self.state, self.commands)
    }

    /// Returns a handle on the same call with another `state`, for code that borrows parts of the
    /// application's state separately.
    #[doc(hidden)]
    pub fn with_state<'b, T>(&'b mut self, state: &'b mut T) -> Call<'b, T> {
        Call::new(self.context, state, self.commands)
    }

    /// Returns the current leg's dialog: URIs, tags and SDP. If the leg has ended, returns the
    /// oldest leg's dialog.
    #[must_use]
    pub fn dialog(&self) -> &'a Dialog {
        let legs = self.context.legs;
        let leg = legs.leg(self.context.leg);
        leg.unwrap_or_else(|| legs.first()).dialog()
    }

    /// Returns whether the initial request was itself sent by this cluster, as the INVITE of an
    /// outgoing leg. It is only set during that request's event. Routing such a request back to its
    /// source creates a loop (RFC 3261 16.3).
    #[must_use]
    pub fn is_looped_back(&self) -> bool {
        self.context.is_looped_back
    }

    fn peer_table(&self) -> &'a PeerTable {
        self.context.peer_table
    }

    /// Checks the limits of `peer`, one of [`App::peers`], and records the attempt if it exceeds
    /// them.
    fn check_peer_limits(&mut self, peer: &str) -> Result<(), PeerLimitExceeded> {
        // Legs that this event has already queued are not in the peer table yet.
        let pending = self
            .commands
            .iter()
            .filter(|(_, command)| matches!(command, Command::Enter(name) if name == peer))
            .count();
        let pending = u32::try_from(pending).unwrap_or(u32::MAX);

        let peers = self.peer_table();
        let mut result = peers.check_limits(peer, pending, self.context.now);
        // Redials of lost calls have priority over new calls.
        if result.is_ok() && peers.has_waiting_redials(peer) {
            result = Err(PeerLimitExceeded::Rate);
        }

        if let Err(exceeded) = result {
            self.push_command(Command::PeerLimitExceeded(peer.to_owned(), exceeded));
        }
        result
    }

    /// Counts the current leg as a call of `peer`, one of [`App::peers`], until the leg ends. The
    /// count survives a takeover.
    ///
    /// # Errors
    /// The peer has reached its cluster-wide limit on concurrent calls or on call rate.
    pub fn count_for_peer(&mut self, peer: &str) -> Result<(), PeerLimitExceeded> {
        self.check_peer_limits(peer)?;
        self.push_command(Command::Enter(peer.to_owned()));
        Ok(())
    }

    /// Starts an outgoing leg that counts as a call of `peer`. Combines [`Call::dial`] and
    /// [`Call::count_for_peer`].
    ///
    /// # Errors
    /// As for [`Call::count_for_peer`]. No leg is started.
    pub fn dial_peer(&mut self, peer: &str, dial: Dial) -> Result<LegId, PeerLimitExceeded> {
        if let Err(exceeded) = self.check_peer_limits(peer) {
            self.skip_target(peer, dial);
            return Err(exceeded);
        }

        let leg = self.dial(dial);
        self.at(leg).push_command(Command::Enter(peer.to_owned()));
        Ok(leg)
    }

    /// Reports that `dial` is not sent, because `peer` is down or at a limit.
    #[doc(hidden)]
    pub fn skip_target(&mut self, peer: &str, dial: Dial) {
        let peer = peer.to_owned();
        self.push_command(Command::SkipTarget(Box::new(SkippedTarget { dial, peer })));
    }

    /// Returns the current leg's incoming INVITE that has no final response yet, if any.
    #[must_use]
    pub fn open_invite(&self) -> Option<(RequestId, Message)> {
        self.context.legs.leg(self.context.leg)?.open_invite()
    }

    /// Returns the current leg's incoming request `id`, if it has no final response yet.
    #[must_use]
    pub fn open_request(&self, id: RequestId) -> Option<Message> {
        self.context.legs.leg(self.context.leg)?.open_request(id)
    }

    /// Returns the context to pass to [`Call::new`], for an application that runs another one
    /// inside it.
    #[must_use]
    #[doc(hidden)]
    pub fn context(&self) -> CallContext<'a> {
        self.context
    }

    /// Queues a command for the current leg, for example one that a nested application issued.
    #[doc(hidden)]
    pub fn push_command(&mut self, command: Command) {
        self.commands.push((self.context.leg, command));
    }

    /// Starts an outgoing leg and returns its id. If the INVITE cannot be sent, the leg receives
    /// [`Event::Ended`].
    pub fn dial(&mut self, dial: Dial) -> LegId {
        // Leg ids are assigned in order, so the new id follows those of the queued dials.
        let queued_dials = self
            .commands
            .iter()
            .filter(|(_, command)| matches!(command, Command::Dial(_)))
            .count();
        let leg = self.context.legs.next_leg().later(queued_dials);

        self.commands.push((leg, Command::Dial(Box::new(dial))));
        leg
    }

    /// Responds to a request. Further responses may follow a 1xx.
    pub fn respond(&mut self, id: RequestId, reply: Reply) {
        self.push_command(Command::Respond(id, reply));
    }

    /// During [`Event::Adopted`], keeps the pending request `id` so that the application can
    /// respond later. A pending request that is neither responded to nor kept is rejected, so that
    /// the remote UA retries it.
    pub fn keep(&mut self, id: RequestId) {
        self.push_command(Command::Keep(id));
    }

    /// Sends an in-dialog request. An INVITE, or an UPDATE with SDP, waits while an offer is
    /// outstanding (RFC 3261 14.1, RFC 3311 5.1).
    pub fn request(
        &mut self,
        method: Method,
        headers: Vec<(String, String)>,
        body: Option<(String, Bytes)>,
    ) {
        let request = InDialogRequest {
            method,
            headers,
            body,
        };
        self.request_marked(0, request);
    }

    /// Like [`Call::request`], but the responses carry `mark`, even after a takeover.
    pub fn request_marked(&mut self, mark: u32, request: InDialogRequest) {
        self.push_command(Command::Request(mark, request));
    }

    /// Cancels the re-INVITE that [`Call::request_marked`] sent with this `mark`. A 2xx may still
    /// arrive if it crosses the CANCEL (RFC 3261 9.1).
    pub fn cancel_request(&mut self, mark: u32) {
        self.push_command(Command::TakeBack(mark));
    }

    /// Supplies the SDP answer to an offer that arrived in a response to our offerless INVITE. The
    /// answer is sent in the PRACK or ACK (RFC 3261 13.2.1, RFC 3262 5).
    ///
    /// Call it during that response's event, or later after [`Call::await_answer`]. Otherwise the
    /// last local SDP is sent again.
    pub fn answer(&mut self, sdp: impl Into<Bytes>) {
        self.push_command(Command::Answer(sdp.into()));
    }

    /// Delays the ACK for this event's 2xx, which carries an offer, until [`Call::answer`] is
    /// called or the leg is hung up. Use it when another party provides the answer.
    pub fn await_answer(&mut self) {
        self.push_command(Command::AwaitAnswer);
    }

    /// Reports the progress of a REFER in a NOTIFY (RFC 3515 2.4.5). `refer` is the REFER's CSeq
    /// number, `line` the status line of the referred request (`SIP/2.0 200 OK`), and `last` marks
    /// the final report. callring sends the initial 100 Trying itself when the REFER is accepted.
    pub fn notify(&mut self, refer: u32, line: &str, last: bool) {
        self.push_command(Command::Notify(refer, line.to_owned(), last));
    }

    /// Sets the state of the subscription that this call represents. callring sends it in a NOTIFY
    /// at once, or when the SUBSCRIBE is accepted, and after every refresh (RFC 6665 4.2.2).
    /// Successive states may be coalesced.
    pub fn publish(&mut self, content_type: &str, body: impl Into<Bytes>) {
        let command = Command::Publish(content_type.to_owned(), body.into());
        self.push_command(command);
    }

    /// Gives the reason why the application is about to reject or hang up the call. The log,
    /// `callring why`, the metrics and the CDR report it. Without this, callring derives a reason
    /// from what happened on the legs.
    pub fn explain_end(&mut self, outcome: Outcome) {
        self.push_command(Command::Explain(None, outcome));
    }

    /// Like [`Call::explain_end`], for an attempt that has failed while others may follow. The
    /// reason applies only if the call is finally rejected with `status`.
    pub fn explain_failure(&mut self, status: u16, outcome: Outcome) {
        self.push_command(Command::Explain(Some(status), outcome));
    }

    /// Ends all legs.
    pub fn hang_up_all(&mut self) {
        self.push_command(Command::HangUpAll);
    }

    /// Ends the current leg with BYE, CANCEL or a failure response, as its state requires.
    pub fn hang_up(&mut self) {
        self.hang_up_with(HangupOptions::default());
    }

    /// Ends the current leg, with these options for its BYE or CANCEL.
    pub fn hang_up_with(&mut self, options: HangupOptions) {
        self.push_command(Command::HangUp(options));
    }

    /// Starts or restarts a timer that fires `after` from now, on the call's owner at that time.
    pub fn set_timer(&mut self, id: TimerId, after: Duration) {
        self.push_command(Command::SetTimer(id, after));
    }

    /// Cancels a timer. Does nothing if it is not set.
    pub fn cancel_timer(&mut self, id: TimerId) {
        self.push_command(Command::CancelTimer(id));
    }

    /// Runs a function outside the sans-IO core, such as a database lookup or a request to a media
    /// relay.
    ///
    /// The task starts once the record that contains it is replicated as the policy requires. A new
    /// owner restarts it unless [`Event::Task`] has been delivered, so it runs at least once and
    /// may run twice concurrently. All runs have the same [`crate::TaskRun::idempotency_key`].
    ///
    /// A task replaces an earlier one with the same `id`, whose outcome is discarded.
    ///
    /// A task outlives its call, and so does one that the last event starts. The application then
    /// receives no outcome. Instead, callring retries a task that fails, for 15 attempts in about
    /// an hour, and then reports it as a service error. [`Task::best_effort`] turns that off.
    pub fn run_task(&mut self, id: TaskId, task: Task) {
        self.push_command(Command::RunTask(id, task));
    }

    /// Discards a task's outcome, or releases the lock with this `id`. A run in progress is not
    /// interrupted, but is not repeated.
    pub fn cancel_task(&mut self, id: TaskId) {
        self.push_command(Command::CancelTask(id));
    }

    /// Returns the source of the current leg, as of the remote UA's latest request.
    #[must_use]
    pub fn source(&self) -> Source<'a> {
        let user = self.context.user.filter(|(leg, _)| *leg == self.leg());
        Source {
            user: user.map(|(_, user)| user.as_str()),
            ..self.peer_table().source_of(&self.dialog().flow)
        }
    }

    /// Returns whether the SIP URI `target` is down: either its address or all addresses that its
    /// host resolves to.
    #[must_use]
    pub fn is_target_down(&self, target: &str) -> bool {
        self.peer_table().is_target_down(target)
    }

    /// Returns whether new calls should avoid this address of a peer, because it does not respond
    /// to OPTIONS pings, is in the Retry-After period of a 503, or is drained.
    #[must_use]
    pub fn is_down(&self, address: SocketAddr) -> bool {
        self.peer_table().is_down(address)
    }

    /// Returns the call that a dialog belongs to, given its Call-ID and our tag, or `None` if this
    /// cluster did not issue the tag. The call may already have ended.
    #[must_use]
    pub fn call_of_dialog(&self, call_id: &str, tag: &str) -> Option<CallId> {
        let locator = self.context.sealer.open_tag(call_id.as_bytes(), tag)?;
        Some(locator.call)
    }

    /// Looks up the bindings of a user such as `alice@example.com`. The result arrives as
    /// [`Event::Bindings`], which repeats if a UA registers within the next 35 s. To wait longer,
    /// call this again.
    pub fn look_up_bindings(&mut self, user: &str) {
        self.push_command(Command::FindPhones(user.to_owned()));
    }

    /// During [`Event::Signal`], rejects the signal. Its sender receives the reason.
    pub fn reject_signal(&mut self, reason: SignalRejection) {
        self.push_command(Command::RefuseSignal(reason));
    }

    /// Sends a signal to another call or to this one. The target's application receives it as
    /// [`Event::Signal`], on whichever member owns that call. The signal is dropped if the
    /// call does not exist, and may be delivered twice if an owner fails or stalls meanwhile.
    pub fn signal(&mut self, call: CallId, body: impl Into<Bytes>) {
        self.push_command(Command::Signal(call, body.into()));
    }
}
