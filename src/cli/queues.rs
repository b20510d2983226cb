//! `callring queues`: lists queues with their callers and agents, and changes logins.

use callring_proto::queues::{AgentState, Login, QueueName, TrunkStatus};
use clap::ValueEnum as _;

use super::table::{Table, age};
use super::watch::{LimitArgs, Page, WatchArgs};
use super::{Failure, Outcome, output};
use crate::admin::Client;
use crate::admin::queues::json::{ChangedLogin, Queue, QueueDetail, QueueList};
use crate::admin::queues::requests::PAGE_MAX;
use crate::config::Env;

pub(super) const EXAMPLES: &str = "\
Examples:
  callring queues
  callring queues show support --watch
  callring queues login support 203@sip.example.com
  callring queues pause support 203@sip.example.com
  callring queues logout support route:+4930123456 --app helpdesk";

/// `callring queues`
#[derive(Debug, clap::Args)]
pub(super) struct QueuesArgs {
    /// Action to perform instead of listing the queues
    #[arg(requires = "queue")]
    action: Option<Action>,
    /// The name of the queue
    queue: Option<String>,
    /// The agent: a registered user as NAME@DOMAIN, a SIP URI or route:NUMBER
    agent: Option<String>,
    /// The application; needed if several have a queue of this name, and for a new queue
    #[arg(long, value_name = "NAME")]
    app: Option<String>,
    #[command(flatten)]
    limited: LimitArgs,
    #[command(flatten)]
    watched: WatchArgs,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Action {
    /// List the queue's agents and callers
    Show,
    /// Log the agent in, or end its pause
    Login,
    /// Give the agent no callers until its next login
    Pause,
    /// Log the agent out, even if the configuration lists it
    Logout,
    /// Remove a queue without callers, with its logins
    Remove,
}

impl QueuesArgs {
    /// Returns `path` with the parameters that select the queue, and with `others`.
    fn path(&self, path: &str, others: &[(&str, Option<&str>)]) -> String {
        let queue = [
            ("app", self.app.as_deref()),
            ("name", self.queue.as_deref()),
        ];
        Client::path(path, &[&queue[..], others].concat())
    }
}

pub(super) fn run(args: &QueuesArgs, env: &Env) -> Outcome {
    let Some(action) = args.action else {
        return list(args, env);
    };

    let value = action.to_possible_value().expect("no action is skipped");
    let name = value.get_name();
    match (action, args.agent.as_deref()) {
        (Action::Show, None) => show(args, env),
        (Action::Remove, None) => remove(args, env),
        (Action::Login, Some(agent)) => set_login(args, agent, "available", env),
        (Action::Pause, Some(agent)) => set_login(args, agent, "paused", env),
        (Action::Logout, Some(agent)) => set_login(args, agent, "logged_out", env),
        (_, Some(_)) => Err(format!("{name} takes no agent").into()),
        (_, None) => Err(format!("{name} needs an agent, such as 201@sip.example.com").into()),
    }
}

/// Returns the target for an agent. `NAME@DOMAIN` without a scheme is a registered user.
fn target_of(agent: &str) -> String {
    match agent.split_once('@') {
        Some((user, _)) if !user.contains(':') => format!("registered:{agent}"),
        _ => agent.to_owned(),
    }
}

fn set_login(args: &QueuesArgs, agent: &str, state: &str, env: &Env) -> Outcome {
    let target = target_of(agent);
    let login = [("agent", Some(&*target)), ("state", Some(state))];
    let path = args.path("/v1/queues/agents", &login);
    let query = &args.watched.query;
    let changed: ChangedLogin = query.client(env)?.post(&path, "{}".into())?;
    if query.json {
        return output::json(&changed);
    }

    let state = match changed.state {
        Login::Available => "logged in to",
        Login::Paused => "paused in",
        Login::LoggedOut => "logged out of",
    };
    output::result(&format!(
        "{} is {state} queue {} of application {}",
        changed.agent, changed.name, changed.app
    ))
}

fn remove(args: &QueuesArgs, env: &Env) -> Outcome {
    let path = args.path("/v1/queues/remove", &[]);
    let query = &args.watched.query;
    let removed: QueueName = query.client(env)?.post(&path, "{}".into())?;
    if query.json {
        return output::json(&removed);
    }
    output::result(&format!(
        "removed queue {} of application {}",
        removed.name, removed.app
    ))
}

fn list(args: &QueuesArgs, env: &Env) -> Outcome {
    let path = args.path("/v1/queues", &[]);
    let limit = args.limited.limit as usize;
    args.watched.print(env, |query| {
        let mut found: QueueList = query.search(env, &path)?;
        let has_more = found.queues.len() > limit;
        found.queues.truncate(limit);

        let render = |found: &QueueList| {
            let mut text = render_queues(&found.queues);
            if !found.trunks.is_empty() {
                text += &format!("\n{}", render_trunks(&found.trunks));
            }
            text
        };
        Ok(Page::of(query, &found, render, &[])?.note_truncation(&limit.to_string(), has_more))
    })
}

fn show(args: &QueuesArgs, env: &Env) -> Outcome {
    let limit = args.limited.limit as usize;
    args.watched.print(env, |query| {
        let fetch = |skip: usize| -> Result<QueueDetail, Failure> {
            let count = (limit - skip).min(PAGE_MAX).to_string();
            let skip = skip.to_string();
            let page = [("skip", Some(&*skip)), ("limit", Some(&*count))];
            query.search(env, &args.path("/v1/queues/show", &page))
        };

        let mut detail = fetch(0)?;
        let size = detail.queue.size as usize;
        for skip in (PAGE_MAX..size.min(limit)).step_by(PAGE_MAX) {
            detail.callers.extend(fetch(skip)?.callers);
        }

        let page = Page::of(query, &detail, render_detail, &[])?;
        Ok(page.note_truncation(&limit.to_string(), size > limit))
    })
}

fn render_queues(queues: &[Queue]) -> String {
    let headings: Vec<_> =
        "QUEUE APP CALLERS LONGEST EXPECTED AVAILABLE BUSY PAUSED UNREACHABLE CONNECTED"
            .split(' ')
            .collect();
    let mut table = Table::new(headings.iter().copied())
        .right_aligned(&headings[2..])
        .truncatable(&["QUEUE"]);
    for queue in queues {
        let agents = |states: &[AgentState]| {
            let counts = states
                .iter()
                .filter_map(|state| queue.agent_counts.get(state));
            counts.sum::<u32>().to_string()
        };
        let longest_wait_s = (queue.size > 0).then_some(queue.longest_wait_s);
        table.row([
            queue.name.clone(),
            queue.app.clone(),
            queue.size.to_string(),
            longest_wait_s.map_or_else(String::new, age),
            queue.expected_wait_s.map_or_else(String::new, age),
            agents(&[AgentState::Available]),
            agents(&[
                AgentState::Ringing,
                AgentState::Talking,
                AgentState::WrappingUp,
            ]),
            agents(&[AgentState::Paused]),
            agents(&[AgentState::Unreachable]),
            queue.totals.connected.to_string(),
        ]);
    }
    table.render()
}

fn render_trunks(trunks: &[TrunkStatus]) -> String {
    let headings = ["TRUNK", "WAITING", "LONGEST", "CALLS"];
    let mut table = Table::new(headings).right_aligned(&headings[1..]);
    for trunk in trunks {
        table.row([
            trunk.trunk.clone(),
            trunk.waiting.to_string(),
            age(trunk.longest_wait_s),
            trunk.calls.to_string(),
        ]);
    }
    table.render()
}

fn render_detail(detail: &QueueDetail) -> String {
    let mut agents = Table::new(["AGENT", "STATE", "IDLE"]).right_aligned(&["IDLE"]);
    for agent in &detail.agents {
        agents.row([
            agent.agent.clone(),
            agent.state.as_str().to_owned(),
            agent.idle_s.map_or_else(String::new, age),
        ]);
    }

    let mut callers = Table::new(["POSITION", "KEY", "PRIORITY", "WAIT", "STATE"])
        .right_aligned(&["PRIORITY", "WAIT"]);
    for caller in &detail.callers {
        let state = if caller.assigned {
            "assigned"
        } else {
            "waiting"
        };
        callers.row([
            caller.position.to_string(),
            caller.call.clone(),
            caller.priority.to_string(),
            age(caller.wait_s),
            state.to_owned(),
        ]);
    }

    let queue = render_queues(std::slice::from_ref(&detail.queue));
    [queue, agents.render(), callers.render()].join("\n")
}
