//! Serves the requests of operators and API clients at the host.

use std::collections::BTreeMap;

use callring_base::time::Instant;

use super::queue::Queue;
use super::{Host, elapsed_ms};
use crate::directory::{Entry, EntryKey, Login};
use crate::limits::AGENTS_MAX;
use crate::message::Body;
use crate::request::{
    AgentState, AgentStatus, CallerSelection, CallerStatus, QueueDetail, QueueError, QueueStatus,
    Request, Response, Status, TrunkStatus,
};
use crate::shard::Outbox;
use crate::term::ShardAddress;
use crate::ticket::{Agent, QueueName};

/// A request that its shard has not repeated for this many ticks is dropped.
const SILENT_TICKS_MAX: u8 = 3;

pub(super) struct PendingRequest {
    request: Request,
    /// Whether its shard has sent it more than once.
    is_repeated: bool,
    silent_ticks: u8,
}

impl Host {
    pub(crate) fn on_request(&mut self, from: ShardAddress, id: u64, request: Request) {
        let pending = PendingRequest {
            request,
            is_repeated: self.requests.contains_key(&(from, id)),
            silent_ticks: 0,
        };
        self.requests.insert((from, id), pending);
        self.has_work = true;
    }

    pub(super) fn expire_requests(&mut self) {
        self.requests.retain(|_, pending| {
            pending.silent_ticks += 1;
            pending.silent_ticks <= SILENT_TICKS_MAX
        });
    }

    /// Responds to the requests whose result is known.
    pub(super) fn serve_requests(&mut self, outbox: &mut Outbox, now: Instant) {
        let mut requests = std::mem::take(&mut self.requests);
        requests.retain(|(from, id), pending| {
            // The state of a new agent is known once all shards have reported it. A shard that is
            // slow to do so delays the response only once.
            if !self.links.is_complete() && !pending.is_repeated {
                return true;
            }
            let Some(response) = self.serve(&pending.request, now) else {
                return true;
            };
            outbox.send(*from, Body::Response(*id, response));
            false
        });
        self.requests = requests;
    }

    /// Returns the response to a request, or `None` while a change is not committed.
    fn serve(&mut self, request: &Request, now: Instant) -> Option<Response> {
        let is_committed = match request {
            Request::List(app) => {
                let (queues, trunks) = self.list(app.as_deref(), now);
                return Some(Ok(Status::List(queues, trunks)));
            }
            Request::Show(name, selection) => {
                return Some(self.show(name, *selection, now).map(Status::Queue));
            }
            Request::SetLogin(name, agent, login) => self.set_login(name, agent, *login, now),
            Request::Store(name, max) => {
                self.change((name.clone(), None), Some(Entry::Queue { max: *max }), now)
            }
            Request::Remove(name) => self.remove_queue(name, now),
        };
        is_committed
            .map(|is_committed| is_committed.then_some(Status::Changed))
            .transpose()
    }

    /// Requests a change of the directory, and returns whether it is committed.
    fn change(
        &mut self,
        key: EntryKey,
        entry: Option<Entry>,
        now: Instant,
    ) -> Result<bool, QueueError> {
        let is_committed = self.directory.has(&key, entry.as_ref());
        self.directory.set(key, entry, now)?;
        Ok(is_committed)
    }

    fn set_login(
        &mut self,
        name: &QueueName,
        agent: &Agent,
        login: Login,
        now: Instant,
    ) -> Result<bool, QueueError> {
        let members = self.queues.get(name).map(|queue| &queue.members);
        let is_member = |identity: &String| members.is_some_and(|all| all.contains_key(identity));
        let joining = self.directory.pending_logins(name);
        let joining = Vec::from_iter(joining.filter(|identity| !is_member(identity)));
        let is_new = !is_member(&agent.identity) && !joining.contains(&&agent.identity);
        let count = members.map_or(0, BTreeMap::len) + joining.len();
        if login != Login::LoggedOut && is_new && count >= AGENTS_MAX {
            return Err(QueueError::TooManyAgents);
        }

        let key = (name.clone(), Some(agent.identity.clone()));
        let is_committed = self.change(key, Some(Entry::Login(agent.clone(), login)), now)?;
        if is_committed && login == Login::Available {
            self.agents.on_login(&agent.identity);
            self.has_work = true;
        }
        Ok(is_committed)
    }

    fn remove_queue(&mut self, name: &QueueName, now: Instant) -> Result<bool, QueueError> {
        let queue = self.queues.get(name).ok_or(QueueError::NoQueue)?;
        if !queue.callers.is_empty() {
            return Err(QueueError::NotEmpty);
        }

        let identities = Vec::from_iter(queue.logins.keys().cloned().map(Some).chain([None]));
        let mut is_committed = true;
        for identity in identities {
            is_committed &= self.change((name.clone(), identity), None, now)?;
        }
        if is_committed {
            self.queues.remove(name, &mut self.agents);
        }
        Ok(is_committed)
    }

    pub(crate) fn list(
        &self,
        app: Option<&str>,
        now: Instant,
    ) -> (Vec<QueueStatus>, Vec<TrunkStatus>) {
        let queues = self
            .queues
            .iter()
            .filter(|(name, _)| app.is_none_or(|app| app == name.app))
            .map(|(name, queue)| self.status(name, queue, now));

        let trunks = self.trunks.list().map(|(name, waiting, first, calls)| {
            let issued = first.map(|id| self.tickets.entries[&id].issued);
            TrunkStatus {
                trunk: name.clone(),
                waiting: u32::try_from(waiting).unwrap_or(u32::MAX),
                longest_wait_s: issued.map_or(0, |issued| elapsed_ms(issued, now) / 1_000),
                calls,
            }
        });
        (queues.collect(), trunks.collect())
    }

    fn agents_of(&self, queue: &Queue, now: Instant) -> Vec<AgentStatus> {
        let agents = queue.members.iter().map(|(identity, member)| {
            let state = self.agents.state(identity, now);
            let is_in_call = matches!(state, AgentState::Ringing | AgentState::Talking);
            AgentStatus {
                agent: member.target.clone(),
                state: if member.is_paused && !is_in_call {
                    AgentState::Paused
                } else {
                    state
                },
                idle_s: self.agents.idle_s(identity, now),
            }
        });
        let logged_out = queue.logged_out().map(|agent| AgentStatus {
            agent: agent.target.clone(),
            state: AgentState::LoggedOut,
            idle_s: None,
        });
        agents.chain(logged_out).collect()
    }

    fn status(&self, name: &QueueName, queue: &Queue, now: Instant) -> QueueStatus {
        let agents = self.agents_of(queue, now);
        let counts = AgentState::ALL.into_iter().filter_map(|state| {
            let count = agents.iter().filter(|agent| agent.state == state).count();
            (count > 0).then(|| (state, u32::try_from(count).unwrap_or(u32::MAX)))
        });
        let first_entry = queue.callers.values().min();

        QueueStatus {
            app: name.app.clone(),
            name: name.name.clone(),
            callers: queue.size(),
            max: queue.max(),
            longest_wait_s: first_entry.map_or(0, |entry| elapsed_ms(*entry, now) / 1_000),
            average_wait_s: queue.average_wait_ms(now) / 1_000,
            expected_wait_s: queue.expected_wait_ms().map(|wait_ms| wait_ms / 1_000),
            takers: u32::try_from(queue.takers.len()).unwrap_or(u32::MAX),
            agents: counts.collect(),
            totals: queue.totals,
        }
    }

    fn show(
        &self,
        name: &QueueName,
        selection: CallerSelection,
        now: Instant,
    ) -> Result<QueueDetail, QueueError> {
        let queue = self.queues.get(name).ok_or(QueueError::NoQueue)?;
        let callers = (1..)
            .zip(&queue.callers)
            .map(|(position, (rank, entered))| {
                let caller = self.tickets.entries[&rank.id].caller();
                CallerStatus {
                    call: rank.id.call,
                    position,
                    priority: caller.expect("a queue has only callers").priority,
                    wait_ms: elapsed_ms(*entered, now),
                    is_assigned: !queue.unassigned.contains(rank),
                }
            });

        Ok(QueueDetail {
            queue: self.status(name, queue, now),
            agents: self.agents_of(queue, now),
            callers: match selection {
                CallerSelection::Range { skip, limit } => callers.skip(skip).take(limit).collect(),
                CallerSelection::Call(key) => callers.filter(|caller| caller.call == key).collect(),
            },
        })
    }
}
