//! Who sends how much to the whole cluster, and who is banned.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use callring_proto::base::shares::{BanWord, Net};
use callring_proto::io::{Answer, Ask, SourcesSummary};

use super::api::{Source, SourcesAnswer};
use super::desk::Desk;
use super::gather::{Question, Reply};

/// Most lines of one list.
pub(super) const SOURCES_MAX: usize = 2_000;

fn lines(shards: impl Iterator<Item = SourcesSummary>) -> Vec<Source> {
    let mut all: BTreeMap<Net, Source> = BTreeMap::new();
    let mut bans = BTreeMap::new();
    for shard in shards {
        for one in shard.sources {
            let line = all.entry(one.source).or_default();
            line.peer = line.peer.take().or(one.peer);
            line.rate += u64::from(one.rate);
            line.refused_rate += u64::from(one.refused_rate);
            line.messages = line.messages.saturating_add(one.messages);
            line.refused = line.refused.saturating_add(one.refused);
            line.calls += u64::from(one.calls);
        }
        bans.extend(shard.bans.into_iter().map(|ban| (ban.net, ban)));
    }
    for ban in bans.into_values() {
        all.entry(ban.net).or_default();
        for (_, line) in all.iter_mut().filter(|(net, _)| ban.net.contains(**net)) {
            line.banned_s = line.banned_s.max(Some(ban.left_ms.div_ceil(1_000)));
            let by = if ban.word == BanWord::Flood {
                "flood"
            } else {
                "operator"
            };
            line.banned_by = Some(by.to_owned());
        }
    }
    let named = all.into_iter().map(|(net, line)| Source {
        source: net.to_string(),
        ..line
    });
    let mut lines: Vec<Source> = named.collect();
    lines.sort_by_key(|one| Reverse((one.banned_s.is_some(), one.rate, one.calls, one.messages)));
    lines
}

impl Desk {
    pub(super) async fn sources(&self, limit: usize) -> SourcesAnswer {
        let view = self.gather.door.view();
        let replies = self
            .gather
            .ask_all(&view, Question::Sources(limit + 1))
            .await;
        let shards = replies.by_node.into_values().flat_map(|reply| match reply {
            Reply::Sources(shards) => shards,
            _ => Vec::new(),
        });
        let mut sources = lines(shards);
        let more = sources.len() > limit;
        sources.truncate(limit);
        SourcesAnswer {
            sources,
            more,
            unreachable: replies.unreachable,
        }
    }

    /// As [`Ask::Ban`]. None: the shard does not answer.
    pub(super) async fn ban(&self, net: Net, seconds: u32) -> Option<bool> {
        match self
            .gather
            .door
            .ask(Ask::Ban { net, seconds })
            .await
            .pop()?
        {
            Answer::Banned(done) => Some(done),
            _ => None,
        }
    }
}
