//! The retransmission of a response by the UAS core until it is acknowledged end to end, which is
//! the same for a 2xx (RFC 3261 13.3.1.4) and a reliable provisional response (RFC 3262 3).
//!
//! No transaction covers these responses, so each has a machine with two timers: `again` schedules
//! the next retransmission, and `gives_up` ends the wait after 64*T1. The two machines differ only
//! in their backoff and in the names of their timers, and one macro implements both.

/// Implements the machine for an enum with the variants `Waiting { response, again, gives_up }` and
/// `Terminated`. `backoff` is the method of `Retransmit` that sets the next interval; `retransmit`
/// and `timeout` name the two timers.
macro_rules! retransmit_until_acknowledged {
    (
        $machine:ident,
        backoff: $backoff:ident,
        retransmit: $retransmit:ident,
        timeout: $timeout:ident
    ) => {
        impl $machine {
            /// Starts waiting for the acknowledgement of a response that the transaction has just
            /// sent.
            #[must_use]
            pub fn new(response: Bytes, now: Instant) -> Self {
                Self::Waiting {
                    response,
                    again: Retransmit::start(now),
                    gives_up: after(now, T1_X64),
                }
            }

            /// Fires the timers that are due at `now`.
            pub fn on_timeout(&mut self, now: Instant, actions: &mut Vec<Action>) {
                match self {
                    // If both timers are due, the timeout wins and nothing is retransmitted.
                    Self::Waiting { gives_up, .. } if *gives_up <= now => {
                        actions.push(Action::Failed(Failure::Timeout));
                        self.terminate(actions);
                    }
                    Self::Waiting {
                        response, again, ..
                    } if again.at <= now => {
                        actions.push(Action::Send(response.clone()));
                        again.$backoff(now);
                    }
                    Self::Waiting { .. } | Self::Terminated => {}
                }
            }

            /// The timer that is due first.
            #[must_use]
            pub fn next_timer(&self) -> Option<Timer> {
                match self {
                    Self::Waiting {
                        again, gives_up, ..
                    } => Some(
                        Timer::new(TimerName::$timeout, *gives_up)
                            .earlier(Timer::new(TimerName::$retransmit, again.at)),
                    ),
                    Self::Terminated => None,
                }
            }

            /// When to call [`Self::on_timeout`] next.
            #[must_use]
            pub fn next_deadline(&self) -> Option<Instant> {
                self.next_timer().map(|timer| timer.at)
            }

            /// Takes a snapshot with deadlines relative to `now`.
            #[must_use]
            pub fn snapshot(&self, now: Instant) -> $machine<Remaining> {
                self.map(|deadline| Remaining::until(*deadline, now))
            }

            /// Restores a snapshot with deadlines relative to `now`.
            #[must_use]
            pub fn restore(snapshot: &$machine<Remaining>, now: Instant) -> Self {
                snapshot.map(|remaining| remaining.from(now))
            }

            /// Replaces the response with the result of `replace`, unless that is `None`.
            pub fn rewrite(&mut self, replace: impl FnOnce(&Bytes) -> Option<Bytes>) {
                if let Self::Waiting { response, .. } = self
                    && let Some(rewritten) = replace(response)
                {
                    *response = rewritten;
                }
            }

            fn terminate(&mut self, actions: &mut Vec<Action>) {
                if !self.is_terminated() {
                    *self = Self::Terminated;
                    actions.push(Action::Terminated);
                }
            }
        }

        impl<T> $machine<T> {
            /// Whether the machine has terminated.
            #[must_use]
            pub const fn is_terminated(&self) -> bool {
                matches!(self, Self::Terminated)
            }

            fn map<U>(&self, time: impl Fn(&T) -> U) -> $machine<U> {
                match self {
                    Self::Waiting {
                        response,
                        again,
                        gives_up,
                    } => $machine::Waiting {
                        response: response.clone(),
                        again: again.map(&time),
                        gives_up: time(gives_up),
                    },
                    Self::Terminated => $machine::Terminated,
                }
            }
        }
    };
}
pub(super) use retransmit_until_acknowledged;
