//! The media engines as all members see them, and which of them drain. What an operator has said of
//! that goes from desk to desk with each question, so a member that was away learns it.

use std::time::Duration;

use tokio::task::JoinSet;

use super::api::{MediaAnswer, MediaEngine};
use super::desk::Desk;
use super::gather::{Gather, Question, Reply, ask_one};
use crate::Node;
use crate::media::{Drain, EngineReport, Engines};
use crate::spawn::JoinSetExt as _;

/// How often one other member is asked, in turn.
const GOSSIP: Duration = Duration::from_secs(1);

impl Gather {
    /// Learns what `theirs` say of draining, and tells how the engines are from here.
    pub(super) fn engines(&self, theirs: &[EngineReport]) -> Vec<EngineReport> {
        let engines = self.media.get().inspect(|engines| engines.learn(theirs));
        engines.map(Engines::report).unwrap_or_default()
    }

    async fn gossip(self) {
        for turn in (0..usize::MAX).take_while(|_| !self.engines(&[]).is_empty()) {
            let view = self.door.view();
            let others: Vec<_> = view.live().filter(|one| one.id != view.me).collect();
            if let Some(other) = turn.checked_rem(others.len()).map(|at| others[at].id.node)
                && let Ok(question) = serde_json::to_vec(&Question::Media(self.engines(&[])))
                && let Ok(Reply::Media(theirs)) =
                    ask_one(&*self.door, other, question.into(), GOSSIP).await
            {
                self.engines(&theirs);
            }
            tokio::time::sleep(GOSSIP).await;
        }
    }
}

impl Desk {
    /// Watches these engines for the node, and answers for them, until what is returned is dropped.
    #[must_use]
    pub fn watch_media(&self, engines: Engines, node: &Node) -> JoinSet<()> {
        let mut tasks = self.gather.media.get_or_init(|| engines).watch(node);
        tasks.spawn_boxed(self.gather.clone().gossip());
        tasks
    }

    pub(super) async fn media(&self) -> MediaAnswer {
        let (gather, view) = (&self.gather, self.gather.door.view());
        let replies = gather
            .ask_all(&view, Question::Media(gather.engines(&[])))
            .await;
        let mut reports = Vec::new();
        for (node, reply) in replies.by_node {
            if let Reply::Media(theirs) = reply {
                gather.engines(&theirs);
                reports.extend(theirs.into_iter().map(|one| (view.name(node), one)));
            }
        }
        let line = |own: EngineReport| {
            let all = || reports.iter().filter(|(_, one)| one.engine == own.engine);
            let state = match all().any(|(_, one)| one.up) {
                false => "dead",
                true if own.drain.draining => "draining",
                true => "up",
            };
            let unheard = all().filter(|(_, one)| !(one.up && one.connected));
            MediaEngine {
                engine: own.engine.clone(),
                state: state.to_owned(),
                draining: own.drain.draining,
                calls: all().map(|(_, one)| one.calls).fold(0, u64::saturating_add),
                unheard_by: unheard.map(|(name, _)| name.to_string()).collect(),
            }
        };
        MediaAnswer {
            engines: gather.engines(&[]).into_iter().map(line).collect(),
            unreachable: replies.unreachable,
        }
    }

    /// Has an engine drain at all members, or no longer. None: there is no such engine.
    pub(super) async fn drain_engine(&self, engine: &str, draining: bool) -> Option<MediaAnswer> {
        self.media().await; // what is said now has to count above all that was
        let mut all = self.gather.engines(&[]).into_iter();
        let mut report = all.find(|one| one.engine == engine)?;
        let number = report.drain.number.saturating_add(1);
        report.drain = Drain { number, draining };
        self.gather.engines(&[report]);
        Some(self.media().await)
    }
}
