//! Turns the events of this node into entries, and exports those of traced calls.

use std::sync::Arc;

use callring_proto::io::{CallEvent, Step};
use callring_runtime::node::Node;
use callring_runtime::quality::{CallFacts, QualityLedger};
use callring_runtime::trace_events::{TraceEvent, TraceEventKind};
use callring_runtime::util::JoinSetExt as _;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::config::TraceConfig;
use super::entry::{Entry, EntryId, EntryKind};
use super::hep::HepExporter;

pub(super) struct Collector {
    member: Arc<str>,
    boot: u32,
    next_serial: u64,
    quality: QualityLedger,
    /// The ends of calls that wait, for up to a second, for the last sample of their audio.
    unsampled_ends: JoinSet<Entry>,
    copies: mpsc::Sender<Entry>,
    pub(super) hep: HepExporter,
    #[cfg(feature = "otlp")]
    spans: super::otlp_export::Exporter,
}

/// Adds the audio quality to the end of a call.
fn with_quality(mut entry: Entry, is_answered: bool, ledger: &QualityLedger) -> Entry {
    if let EntryKind::End(end) = &mut entry.what {
        let facts = CallFacts {
            is_answered,
            caller_peer: end.source_peer.as_deref(),
            callee_peer: end.destination_peer.as_deref(),
        };
        end.quality = ledger.finish(entry.key, facts);
    }
    entry
}

impl Collector {
    pub(super) fn new(node: &Node, copies: mpsc::Sender<Entry>) -> Self {
        Self {
            member: node.name().into(),
            boot: node.member_id().incarnation.boot,
            next_serial: 0,
            quality: node.tasks().quality().clone(),
            unsampled_ends: JoinSet::new(),
            copies,
            hep: HepExporter::new(node.tasks().errors().clone()),
            #[cfg(feature = "otlp")]
            spans: super::otlp_export::Exporter::start(node.tasks()),
        }
    }

    /// Returns the entry of an event, unless it has none or [`Self::next_sampled_end`] returns it.
    pub(super) fn on_event(&mut self, event: TraceEvent) -> Option<Entry> {
        let key = event.key;
        let is_answered = match &event.seen {
            TraceEventKind::End(end) => end.is_answered,
            TraceEventKind::Step(step) if let Step::Dialled { call_ids } = &**step => {
                self.hep.add_legs(key.position, call_ids);
                return None;
            }
            TraceEventKind::Step(step)
                if let Step::Event(CallEvent::MediaNamed {
                    endpoint,
                    name,
                    peer,
                }) = &**step =>
            {
                self.quality
                    .name(key, *endpoint, name.clone(), peer.clone());
                return None;
            }
            _ => return Some(self.entry(event)),
        };

        let end = self.entry(event);
        if !self.quality.is_on_engine(key) {
            return Some(with_quality(end, is_answered, &self.quality));
        }

        let ledger = self.quality.clone();
        self.unsampled_ends.spawn_boxed(async move {
            ledger.await_last_samples(&[key]).await;
            with_quality(end, is_answered, &ledger)
        });
        None
    }

    /// Returns the next end that has waited for its audio quality, or `None` if none is waiting.
    pub(super) async fn next_sampled_end(&mut self) -> Option<Entry> {
        self.unsampled_ends.join_next().await?.ok()
    }

    fn entry(&mut self, event: TraceEvent) -> Entry {
        let id = EntryId {
            member: self.member.clone(),
            boot: self.boot,
            serial: self.next_serial,
        };
        self.next_serial += 1;
        Entry::from_event(event, id)
    }

    /// Passes an entry of a traced call to the exporters and to another member.
    #[cfg_attr(not(feature = "otlp"), expect(unused_variables))]
    pub(super) fn export(&mut self, entry: &Entry, config: &TraceConfig) {
        self.hep.send(entry);
        #[cfg(feature = "otlp")]
        self.spans.export(config.otlp.as_ref(), entry);
        // If the queue is full, this member still has the entry.
        let _ = self.copies.try_send(entry.clone());
    }
}
