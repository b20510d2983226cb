//! Forks a call to a registered user's contacts, highest q-value first. The first to answer gets
//! the call (NAMES.md N16 to N18; RFC 3261 16.7).
//!
//! If a contact's flow is lost, the call waits and rings it as soon as it registers again.
//! Meanwhile it tries the Contact address directly, if the UA listens there, and sends a push
//! notification, if the UA requested them.
//!
//! The core reports the bindings whenever a UA registers. This module also polls while the call
//! waits, because the member that is to send those reports may have failed.

use std::time::Duration;

use callring_app::{Binding, Callee, EndCause, HangupOptions, Leg, Reason, Reply, Task, TaskId};
use serde::{Deserialize, Serialize};

/// The time after an INVITE at which the bindings are looked up again if the UA has not responded.
const PROBE_DELAY: Duration = Duration::from_millis(250);
/// The interval between polls. The first interval is shorter.
const POLL_INTERVAL: Duration = Duration::from_secs(3);
const FIRST_POLL: Duration = Duration::from_secs(1);
/// The number of unanswered polls (16 s) after which the next lower q-value rings as well.
const POLLS_PER_Q_VALUE: u8 = 6;
/// The maximum number of bindings of one user that are dialled.
pub(crate) const FORKS_MAX: usize = 20;

/// How many failed push requests of one call are repeated.
const PUSH_RETRIES_MAX: usize = 2;

/// A [`Binding::id`], which is stable while the binding keeps its flow.
type BindingId = u64;
/// Identifies a *device*, which is one running UA. It is a [`Binding::phone`], and is stable across
/// flows until the UA restarts.
pub(crate) type DeviceId = u64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ForkTimer {
    /// Fires shortly after an INVITE. By then it is known whether the member that has the binding's
    /// flow is alive.
    Probe,
    /// Fires when the bindings are to be polled again.
    Poll,
    /// Fires when the ring timeout expires.
    Ring,
}

/// The application's part in forking. `Id` identifies one INVITE.
pub(crate) trait ForkDriver<Id> {
    /// Returns the fork's leg, or `None` while its INVITE is not sent.
    fn leg(&self, fork: Id) -> Option<&Leg>;
    fn cancel(&mut self, fork: Id, options: HangupOptions);
    fn look_up(&mut self, user: &str);
    /// Runs the task of a push notification. `number` is below [`FORKS_MAX`].
    fn push(&mut self, number: TaskId, task: Task);
    fn set_timer(&mut self, timer: ForkTimer, after: Duration);
    /// Returns the status of the best failure so far.
    fn best_failure(&self) -> Option<u16>;
    /// Keeps a failure if it [is better](super::is_better) than the best so far.
    fn record_failure(&mut self, failure: Reply);
}

/// How the INVITE of a fork reaches the UA of a binding.
#[derive(Clone, Copy)]
pub(crate) enum ForkPath {
    /// Over the flow on which it has registered.
    Flow,
    /// Directly at its Contact.
    Contact,
}

/// The result of a location lookup.
#[derive(Clone, Copy)]
pub(crate) struct UserBindings<'a> {
    /// The user that was looked up.
    pub(crate) user: &'a str,
    /// Whether the registrar knows that user.
    pub(crate) user_exists: bool,
    pub(crate) bindings: &'a [Binding],
}

/// A driver that can start INVITEs.
pub(crate) trait ForkDialler<Id>: ForkDriver<Id> {
    /// Dials a binding. Returns `None` if the binding may not be called.
    fn dial(&mut self, binding: &Binding, path: ForkPath) -> Option<Id>;
}

/// Why forking has ended without an answer. No fork is left, and the failure has been recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ForkingEnd {
    /// The UAs have rejected the call, or an earlier target has given a better response.
    Rejected,
    /// No UA has rejected the call, so it fails with this status of callring's own.
    Unanswered(u16, Reason),
}

/// The state of a call that is forked to a registered user's bindings. Records hold it in postcard
/// and in JSON, so the order of its fields and their serialised names are fixed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Forking<Id> {
    user: String,
    #[serde(rename = "legs")]
    forks: Vec<Fork<Id>>,
    /// The bindings that have been dialled.
    #[serde(rename = "called")]
    dialled: Vec<BindingId>,
    /// The dialled bindings whose fork has failed without reaching the UA. The call waits for them
    /// to register again.
    #[serde(rename = "gone")]
    unreachable: Vec<BindingId>,
    /// Whether a UA has rejected the call, or a fork to a UA without push notifications has timed
    /// out. If so, the call does not wait for unreachable UAs.
    #[serde(rename = "refused")]
    has_rejection: bool,
    /// The lowest weight (q-value) that currently rings.
    #[serde(rename = "level")]
    min_weight: u16,
    /// The number of polls since `min_weight` last changed.
    #[serde(rename = "asked")]
    polls: u8,
    /// The fork whose early media the caller receives.
    #[serde(rename = "heard")]
    early_media_fork: Option<Id>,
    #[serde(rename = "sleepers")]
    known_devices: KnownDevices,
    /// The push notifications that were requested.
    #[serde(rename = "woken")]
    pushes: PushRequests,
    /// Forks sent directly to the Contact of a binding whose flow is lost, including ended ones,
    /// each with the ID of that binding.
    #[serde(rename = "sought")]
    direct_forks: Vec<(Id, BindingId)>,
}

/// One INVITE to one binding. It is *unresponsive* while it is still running, but has had no
/// provisional response with a To tag.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Fork<Id> {
    leg: Id,
    /// The binding that it was dialled for.
    #[serde(rename = "by")]
    binding: BindingId,
    /// The device that has registered this binding.
    #[serde(rename = "phone")]
    device: DeviceId,
}

/// The dialled devices that support push notifications, and the endpoints that the call follows
/// across registrations. Only `stored::routing` reads the entries.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct KnownDevices(pub(crate) Vec<u64>);

/// The push requests of one call: the device of each, at the index that is the number of its task.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
struct PushRequests(Vec<DeviceId>);

impl PushRequests {
    /// Takes the place of a device whose request has failed. Removing the entry would renumber the
    /// later tasks.
    const FAILED: DeviceId = 0;

    /// Returns whether a request has not failed.
    fn may_have_woken(&self) -> bool {
        self.0.iter().any(|device| *device != Self::FAILED)
    }

    /// Records a request for `device`, and returns the number of its task. Returns `None` if the
    /// device has one already, or the call has made too many.
    fn try_add(&mut self, device: DeviceId) -> Option<TaskId> {
        if self.0.len() >= FORKS_MAX || self.0.contains(&device) {
            return None;
        }

        let number = TaskId::try_from(self.0.len()).expect("FORKS_MAX fits in a task ID");
        self.0.push(device);
        Some(number)
    }

    /// Lets the device of a failed task be added again, unless the retries are used up.
    fn allow_retry(&mut self, number: TaskId) {
        let failures = self
            .0
            .iter()
            .filter(|device| **device == Self::FAILED)
            .count();
        if let Some(device) = self.0.get_mut(usize::from(number))
            && failures < PUSH_RETRIES_MAX
        {
            *device = Self::FAILED;
        }
    }
}

/// Records a failure with callring's own status, and returns it as the end of the forking.
fn unanswered<Id>(driver: &mut impl ForkDriver<Id>, status: u16, reason: Reason) -> ForkingEnd {
    driver.record_failure(Reply::new(status));
    ForkingEnd::Unanswered(status, reason)
}

impl<Id: Copy + Default + Eq> Forking<Id> {
    /// Starts forking to the bindings of `user`, for at most `ring`.
    pub(crate) fn start(driver: &mut impl ForkDriver<Id>, user: &str, ring: Duration) -> Self {
        driver.look_up(user);
        driver.set_timer(ForkTimer::Poll, FIRST_POLL);
        driver.set_timer(ForkTimer::Ring, ring);
        Self::resume(user, [])
    }

    /// Creates the state of a call for which these bindings are ringing already.
    pub(crate) fn resume<'b>(
        user: &str,
        forks: impl IntoIterator<Item = (Id, &'b Binding)>,
    ) -> Self {
        let mut forking = Self {
            user: user.to_owned(),
            ..Self::default()
        };
        for (leg, binding) in forks {
            forking.add(leg, binding);
            forking.dialled.push(binding.id);
        }
        forking
    }

    fn add(&mut self, leg: Id, binding: &Binding) {
        self.forks.push(Fork {
            leg,
            binding: binding.id,
            device: binding.phone,
        });
    }

    fn remove(&mut self, leg: Id) -> Option<Fork<Id>> {
        self.early_media_fork.take_if(|fork| *fork == leg);
        let index = self.forks.iter().position(|fork| fork.leg == leg)?;
        Some(self.forks.remove(index))
    }

    pub(crate) fn forks(&self) -> impl Iterator<Item = Id> {
        self.forks.iter().map(|fork| fork.leg)
    }

    pub(crate) const fn has_rejection(&self) -> bool {
        self.has_rejection
    }

    /// Returns whether the fork goes to its binding's Contact, and not over its flow.
    pub(crate) fn is_direct(&self, fork: Id) -> bool {
        self.direct_forks.iter().any(|(leg, _)| *leg == fork)
    }

    /// Makes `fork` the source of the caller's early media, unless another fork is. Returns whether
    /// `fork` is the source.
    pub(crate) fn claim_early_media(&mut self, fork: Id) -> bool {
        *self.early_media_fork.get_or_insert(fork) == fork
    }

    /// Returns the fork that the caller's early dialog stands for: that with early media, or else
    /// the only one.
    pub(crate) fn early_fork(&self) -> Option<Id> {
        match self.forks[..] {
            [only] => self.early_media_fork.or(Some(only.leg)),
            _ => self.early_media_fork,
        }
    }

    /// Handles the result of a location lookup: dials the bindings that have not been dialled yet.
    /// `target` is the `registered:` target, which may select one device. Returns `None` while
    /// forking continues.
    pub(crate) fn on_bindings(
        &mut self,
        driver: &mut impl ForkDialler<Id>,
        target: &str,
        lookup: UserBindings<'_>,
    ) -> Option<ForkingEnd> {
        let callee = Callee::of(target)?;
        if callee.user != lookup.user || self.user != lookup.user {
            return None; // The result is for another user, such as an earlier target.
        }

        let bindings: &[Binding] = &self.known_devices.follow(callee, lookup.bindings);
        self.update_unresponsive(driver, bindings);
        // An unresponsive UA gets a push notification, but only after the first poll, so that it
        // has had time to respond.
        let unresponsive = if self.polls > 0 {
            self.unresponsive(driver)
        } else {
            Vec::new()
        };
        self.follow_rebinding(bindings);

        // A binding is dialled now if it has a flow. Otherwise the call waits for it to register
        // again.
        let reachable: Vec<&Binding> = bindings
            .iter()
            .filter(|binding| self.is_dialable(binding))
            .collect();
        let awaited: Vec<&Binding> = bindings
            .iter()
            .filter(|binding| self.is_awaited(binding))
            .collect();
        // A UA that a push notification has woken may remove its old binding before it registers
        // the new one. The call then waits although the user has no binding.
        let is_waking = bindings.is_empty() && self.pushes.may_have_woken() && !self.has_rejection;
        let waits = is_waking || !awaited.is_empty();

        let min_weight = self.update_min_weight(&reachable);
        let has_ringing_weight = |binding: &&Binding| binding.weight >= min_weight;
        let capacity = FORKS_MAX.saturating_sub(self.dialled.len());
        for binding in reachable
            .into_iter()
            .filter(has_ringing_weight)
            .take(capacity)
        {
            self.dial_flow(driver, binding);
        }
        for binding in awaited.into_iter().filter(has_ringing_weight) {
            self.dial_contact(driver, binding);
            self.send_push(driver, binding);
        }

        // A suspended UA leaves its connection open, so it looks reachable but must be woken.
        let is_unresponsive =
            |binding: &&Binding| unresponsive.iter().any(|fork| fork.binding == binding.id);
        for binding in bindings.iter().filter(is_unresponsive) {
            self.send_push(driver, binding);
        }

        if waits || !self.forks.is_empty() {
            return None;
        }

        // NAMES.md N17: 480 if the user has no bindings, 404 if the user is unknown.
        if bindings.is_empty() && !lookup.user_exists {
            Some(unanswered(driver, 404, Reason::UnknownUser))
        } else if !bindings.is_empty() && driver.best_failure().is_some() {
            Some(ForkingEnd::Rejected)
        } else {
            Some(unanswered(driver, 480, Reason::NotRegistered))
        }
    }

    /// Returns whether a binding is reachable (`is_there`) and has not been dialled.
    fn is_dialable(&self, binding: &Binding) -> bool {
        binding.is_there && !self.dialled.contains(&binding.id)
    }

    /// Returns whether the call waits for the UA of this binding to register again.
    fn is_awaited(&self, binding: &Binding) -> bool {
        let has_lost_flow = !binding.is_there && !self.dialled.contains(&binding.id);
        !self.has_rejection && (has_lost_flow || self.unreachable.contains(&binding.id))
    }

    /// Updates and returns the lowest weight (q-value) that rings. `reachable` has the bindings not
    /// yet dialled. The highest weight among those applies at once if no fork rings, and otherwise
    /// after [`POLLS_PER_Q_VALUE`] polls.
    fn update_min_weight(&mut self, reachable: &[&Binding]) -> u16 {
        let best = reachable
            .iter()
            .map(|binding| binding.weight)
            .max()
            .unwrap_or(0);
        if self.forks.is_empty() {
            self.min_weight = best;
            self.polls = 0;
        } else if self.polls >= POLLS_PER_Q_VALUE {
            self.min_weight = best.min(self.min_weight);
            self.polls = 0;
        }
        self.min_weight
    }

    /// Moves a ringing fork to its device's new binding if the device has registered over another
    /// flow. A second fork would appear as a second call.
    fn follow_rebinding(&mut self, bindings: &[Binding]) {
        for binding in bindings {
            if !self.is_dialable(binding) {
                continue;
            }

            let is_same_device =
                |fork: &&mut Fork<Id>| fork.device == binding.phone && fork.binding != binding.id;
            if let Some(fork) = self.forks.iter_mut().find(is_same_device) {
                fork.binding = binding.id;
                self.dialled.push(binding.id);
            }
        }
    }

    /// Dials a binding over the flow on which it registered.
    fn dial_flow(&mut self, driver: &mut impl ForkDialler<Id>, binding: &Binding) {
        if let Some(leg) = driver.dial(binding, ForkPath::Flow) {
            self.add(leg, binding);
        }
        driver.set_timer(ForkTimer::Probe, PROBE_DELAY);

        self.dialled.push(binding.id);
        if binding.wake.is_some() {
            self.known_devices.add_with_push(binding.phone);
        }
    }

    /// Dials the Contact of a binding whose flow is lost, once, if that Contact advertises a TCP
    /// listening port.
    fn dial_contact(&mut self, driver: &mut impl ForkDialler<Id>, binding: &Binding) {
        let was_tried = self.direct_forks.iter().any(|(_, id)| *id == binding.id);
        let is_ringing = self.forks.iter().any(|fork| fork.device == binding.phone);
        if !binding.listens() || was_tried || is_ringing || self.direct_forks.len() >= FORKS_MAX {
            return;
        }

        if let Some(leg) = driver.dial(binding, ForkPath::Contact) {
            self.add(leg, binding);
            self.direct_forks.push((leg, binding.id));
        }
    }

    /// Cancels all forks.
    pub(crate) fn cancel(&mut self, driver: &mut impl ForkDriver<Id>, options: &HangupOptions) {
        for fork in self.forks.drain(..) {
            driver.cancel(fork.leg, options.clone());
        }
    }

    /// Cancels the other forks once one has answered, with a Reason that suppresses the missed call
    /// (RFC 3326).
    pub(crate) fn on_answered(&mut self, driver: &mut impl ForkDriver<Id>, winner: Id) {
        self.remove(winner);
        self.cancel(driver, &HangupOptions::elsewhere());
    }

    /// Handles a fork whose INVITE was rejected or, without a `rejection`, timed out. Other forks
    /// keep ringing or are dialled next.
    pub(crate) fn on_failed(
        &mut self,
        driver: &mut impl ForkDriver<Id>,
        leg: Id,
        rejection: Option<Reply>,
    ) -> Option<ForkingEnd> {
        let fork = self.forks.iter().find(|fork| fork.leg == leg)?;
        let has_push = self.known_devices.has_push(fork.device);

        // A UA that cannot be reached has not rejected the call. It may still wake up and register.
        match &rejection {
            // After a timeout, the binding may be dialled again, which `Lost` allows.
            None if has_push => {
                self.on_ended(driver, leg, EndCause::Lost);
                return None;
            }
            // The status comes from the path to the UA, so the binding becomes unreachable.
            Some(rejection) if Binding::is_unreached(rejection.status, has_push) => {
                self.on_ended(driver, leg, EndCause::Rejected);
                return None;
            }
            _ => {}
        }

        self.remove(leg);
        self.has_rejection = true;
        let rejection = rejection.unwrap_or_else(|| Reply::new(408));
        let is_global = rejection.status >= 600;

        // 486 is the most informative response, so only a 6xx replaces it.
        if is_global || driver.best_failure() != Some(486) {
            driver.record_failure(rejection);
        }

        if is_global {
            // RFC 3261 21.6: a global failure ends all forks.
            self.cancel(driver, &HangupOptions::default());
            return Some(ForkingEnd::Rejected);
        }

        if self.forks.is_empty() {
            driver.look_up(&self.user); // Finds the next q-value.
        }
        None
    }

    /// Removes a fork whose UA was unreachable, or which a failed member had dialled.
    pub(crate) fn on_ended(&mut self, driver: &mut impl ForkDriver<Id>, leg: Id, cause: EndCause) {
        let Some(Fork { binding, .. }) = self.remove(leg) else {
            return;
        };

        if cause == EndCause::Lost {
            self.dialled.retain(|id| *id != binding); // It will be redialled.
        } else {
            self.unreachable.push(binding);
        }

        driver.look_up(&self.user); // Finds a new flow or the next q-value.
    }

    /// Handles an expired timer. Returns `None` while forking continues.
    pub(crate) fn on_timer(
        &mut self,
        driver: &mut impl ForkDriver<Id>,
        timer: ForkTimer,
    ) -> Option<ForkingEnd> {
        let unresponsive = self.unresponsive(driver).len();

        match timer {
            // A UA that has not responded may have another flow.
            ForkTimer::Probe if unresponsive > 0 => driver.look_up(&self.user),
            ForkTimer::Probe => {}
            // A UA may have registered without the call's owner being notified.
            ForkTimer::Poll => {
                self.polls = self.polls.saturating_add(1);
                driver.look_up(&self.user);
                driver.set_timer(ForkTimer::Poll, POLL_INTERVAL);
            }
            ForkTimer::Ring => {
                let (status, reason) = match self.forks.len() {
                    0 => (480, Reason::NotRegistered),
                    all if unresponsive < all => (408, Reason::NoAnswer),
                    _ => (408, Reason::NoResponse),
                };
                self.cancel(driver, &HangupOptions::default());
                return Some(unanswered(driver, status, reason));
            }
        }
        None
    }

    /// Returns the forks that have received no provisional response with a To tag.
    fn unresponsive(&self, driver: &impl ForkDriver<Id>) -> Vec<Fork<Id>> {
        let has_no_tag = |leg: &Leg| leg.dialog().remote_tag.is_empty();
        let is_unresponsive = |fork: &&Fork<Id>| driver.leg(fork.leg).is_some_and(has_no_tag);
        self.forks.iter().filter(is_unresponsive).copied().collect()
    }

    /// Handles unresponsive forks whose UA has registered again or lost its flow. The UA must not
    /// ring twice, and the call must not keep waiting on a path that may be dead. Such a path is a
    /// connection that we opened to the UA's Contact, or a proxy's old connection to the UA.
    fn update_unresponsive(&mut self, driver: &mut impl ForkDriver<Id>, bindings: &[Binding]) {
        for fork in self.unresponsive(driver) {
            let Some(flow) = driver.leg(fork.leg).map(|leg| leg.dialog().flow.clone()) else {
                continue;
            };
            let is_direct = self.direct_forks.contains(&(fork.leg, fork.binding));

            // The member that held the flow had already failed when the INVITE was sent. The fork
            // is dropped, so that the UA is dialled at its Contact.
            let is_lost = |binding: &Binding| {
                binding.id == fork.binding && !binding.is_there && binding.listens()
            };
            if !is_direct && bindings.iter().any(is_lost) {
                self.dialled.retain(|id| *id != fork.binding);
                self.cancel_for_redial(driver, fork.leg);
                continue;
            }

            // The other cases need a new binding that has taken the place of the fork's.
            if bindings.iter().any(|binding| binding.id == fork.binding) {
                continue;
            }
            let new_bindings = || bindings.iter().filter(|binding| self.is_dialable(binding));
            let has_same_port = |binding: &&Binding| {
                !flow.is_stream() && binding.routes.is_empty() && binding.flow.remote == flow.remote
            };
            let has_new_path = |binding: &Binding| {
                binding.phone == fork.device && (is_direct || !binding.routes.is_empty())
            };

            if let Some(restarted) = new_bindings().find(has_same_port) {
                // The UA has restarted on the same UDP port. It receives the retransmissions of our
                // INVITE, so the fork continues for the new device.
                for own in self.forks.iter_mut().filter(|own| own.leg == fork.leg) {
                    own.device = restarted.phone;
                }
            } else if new_bindings().any(has_new_path) {
                // The device has registered again, and is dialled over its new flow instead.
                self.cancel_for_redial(driver, fork.leg);
            }
        }
    }

    /// Cancels a fork whose UA is dialled over another flow, without causing a missed call.
    fn cancel_for_redial(&mut self, driver: &mut impl ForkDriver<Id>, leg: Id) {
        self.remove(leg);
        driver.cancel(leg, HangupOptions::elsewhere());
    }

    /// Sends one push notification to a UA that requested them (RFC 8599 5.6.2). `Binding::wake` is
    /// the task that sends it.
    fn send_push(&mut self, driver: &mut impl ForkDriver<Id>, binding: &Binding) {
        if let Some(task) = &binding.wake
            && let Some(number) = self.pushes.try_add(binding.phone)
        {
            driver.push(number, task.clone());
        }
    }

    /// Handles a failed push request. It is retried at the next lookup of the bindings.
    pub(crate) fn on_push_failed(&mut self, number: TaskId) {
        self.pushes.allow_retry(number);
    }
}

/// Logs a failed push request.
pub(crate) fn log_push_failure(key: callring_base::ids::CallId, reason: &callring_app::TaskError) {
    tracing::warn!(
        ?key,
        why = %reason,
        "request to `push_url` failed; a call makes up to three attempts"
    );
}
