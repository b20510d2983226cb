//! How far the host has each shard's reports, and each shard has the host's watch.

use std::collections::BTreeMap;

use callring_base::time::Instant;

use crate::message::{Body, Report, Watch};
use crate::shard::{Effect, Outbox};
use crate::term::{ShardAddress, Term};

#[derive(Default)]
struct Link {
    session: u64,
    /// The number of the latest report.
    report: u64,
    /// The position in the shard's log up to which the host has all facts.
    cursor: u64,
    /// The version of the latest watch for which the shard has reported everything, or 0.
    complete_for: u64,
    /// The version of the watch that the shard has been sent since the last retry, or 0.
    watch_sent: u64,
}

pub(super) struct Links {
    links: BTreeMap<ShardAddress, Link>,
    /// The version of the first watch of this term, and that of the current one.
    first_version: u64,
    version: u64,
}

impl Links {
    pub(super) fn new(term: &Term, now: Instant) -> Self {
        // A shard may still have a watch that an earlier host on this member has sent it.
        Self::with_version(term, now.as_nanos() + 1)
    }

    pub(super) fn restart(&self, term: &Term) -> Self {
        Self::with_version(term, self.next_version())
    }

    fn with_version(term: &Term, version: u64) -> Self {
        Self {
            links: term
                .shards()
                .map(|shard| (shard, Link::default()))
                .collect(),
            first_version: version,
            version,
        }
    }

    pub(super) const fn next_version(&self) -> u64 {
        self.version + 1
    }

    pub(super) const fn set_version(&mut self, version: u64) {
        self.version = version;
    }

    /// Returns the version of the latest watch for which all shards have reported, or 0.
    pub(super) fn complete_for(&self) -> u64 {
        let versions = self.links.values().map(|link| link.complete_for);
        versions.min().unwrap_or(0)
    }

    /// Returns whether all shards have reported for the current watch.
    pub(super) fn is_complete(&self) -> bool {
        self.complete_for() == self.version
    }

    pub(super) fn session(&self, shard: ShardAddress) -> u64 {
        self.links[&shard].session
    }

    /// Acknowledges a report. Returns whether its facts are the next ones of that shard.
    pub(super) fn accept(&mut self, from: ShardAddress, report: &Report, out: &mut Outbox) -> bool {
        let Some(link) = self.links.get_mut(&from) else {
            return false;
        };
        if report.number <= link.report {
            return false;
        }
        if report.session != link.session {
            // The shard has discarded any watch of its previous session.
            let is_first = link.report == 0;
            *link = Link {
                session: report.session,
                watch_sent: if is_first { link.watch_sent } else { 0 },
                ..Link::default()
            };
        }

        link.report = report.number;
        let is_next = report.from <= link.cursor;
        if is_next {
            link.cursor = report.to;
            if report.complete_for >= self.first_version {
                link.complete_for = link.complete_for.max(report.complete_for);
            }
        }

        let ack = Body::Ack {
            session: report.session,
            report: report.number,
            cursor: link.cursor,
        };
        out.send(from, ack);
        is_next
    }

    /// Sends the current watch to the shards that lack it, and that are not busy with an earlier
    /// one.
    pub(super) fn send_watch(&mut self, outbox: &mut Outbox, build: impl Fn(u64) -> Watch) {
        for (shard, link) in &mut self.links {
            if link.complete_for < self.version && link.watch_sent <= link.complete_for {
                link.watch_sent = self.version;
                outbox.send(*shard, Body::Watch(build(self.version)));
            }
        }
    }

    /// Lets [`Self::send_watch`] repeat the watches that have had no effect.
    pub(super) fn retry(&mut self, outbox: &mut Outbox) {
        for (shard, link) in &mut self.links {
            if std::mem::take(&mut link.watch_sent) > link.complete_for {
                outbox.effects.push_back(Effect::Overdue(*shard));
            }
        }
    }
}
