//! Coverage counters, each with a minimum per hundred seeds. Runs that exercise too little fail.

use std::fmt;

use callring_proto::cluster::wire::{Frame, RejectionReason};

/// Declares the counters, each with its field, minimum per hundred seeds and description.
macro_rules! exercise {
    ($($field:ident $floor:literal $words:literal,)*) => {
        /// How often each event occurred.
        #[derive(Clone, Debug, Default)]
        pub struct Exercise {
            $(#[doc = $words] pub $field: u64,)*
        }

        impl Exercise {
            /// Adds another run's counts.
            pub fn add(&mut self, other: &Self) {
                $(self.$field += other.$field;)*
            }

            /// Returns each counter's description, value and minimum per hundred seeds.
            fn rows(&self) -> Vec<(&'static str, u64, u64)> {
                vec![$(($words, self.$field, $floor),)*]
            }
        }
    };
}

exercise! {
    calls 8_000 "calls started",
    answered 6_000 "calls answered",
    crashes 50 "crashes",
    traps 15 "crashes at a chosen protocol step",
    restarts 25 "restarts",
    pauses 15 "stalls",
    isolated 1 "isolated nodes",
    renamed 4 "running nodes declared down",
    cuts 10 "links cut in one direction",
    slow 4 "slow nodes and links",
    drains 4 "drains",
    links_lost 20 "links lost",
    claims 1_000 "claims",
    promises 1_000 "promises",
    refused_alive 1 "claims rejected: the owner responds",
    refused_promised 10 "claims rejected: a higher promise",
    refused_owner 1 "claims rejected by the owner",
    fences 20 "records rejected by fencing",
    takeovers 600 "activations",
    changes 1_000 "records with old members",
    releases 5_000 "releases",
    tombstones 5_000 "records of ended calls",
    relays 10_000 "messages relayed to an owner",
    egress 10_000 "messages sent through another node",
    replayed 100 "responses retransmitted by a successor",
    lost_setups 20 "ringing calls lost with their owner",
    byes_in_a_split 20 "BYEs sent by phones during a partition",
    told_alone 1 "outputs released without a replica",
    swapped 1_000 "reordered frames",
    doubled 1_000 "duplicated frames",
    late_probes 3_000 "requests after the end",
    timer_byes 500 "BYEs caused by timers",
    audits 90 "audits of counters and replicas",
    registered 0 "responses to REGISTER",
    questions 0 "requests to a remote application",
    address_moves 0 "moves of the virtual IP",
    cdrs 0 "CDRs delivered",
    store_faults 0 "store faults",
    media_steps 0 "media steps",
    engine_deaths 0 "deaths of a media engine",
    media_moves 0 "webhook calls moved to another engine",
    audio_paths 0 "audio paths verified after the faults",
    bot_connections 0 "connections to a bot",
    streams_resumed 0 "streams resumed at another host",
    split_rooms 0 "ticks in which a room had several hosts",
    replaced_ends 0 "replaced streams that the bot closed",
    server_failures 0 "failures of a farm's server",
    probes_lost 0 "probes of a healthy server without a response",
    redials 0 "redials",
    updates 0 "updates of TwiML calls",
    utterances 0 "recognised utterances",
    listeners_replaced 0 "replaced listeners of speech",
    detections 0 "results of machine detections",
    spooled_uploads 0 "uploads of recordings from the members",
    recorders_replaced 0 "recorders that were replaced",
    transcripts 0 "transcribed parts of recordings",
    pbx_registrations 0 "registrations at a PBX",
    pbx_resubscriptions 0 "subscriptions that were moved to another PBX",
    queued_callers 0 "callers of a queue that were served",
    taken_callers 0 "callers taken by a leg that dialled their queue",
    ranks_compared 0 "offers compared with a waiting caller",
    full_trunks 0 "paced calls that took their trunk's last channel",
    to_the_last 3 "runs until no state was left",
}

impl Exercise {
    pub(super) fn count_frame(&mut self, frame: &Frame) {
        match frame {
            Frame::Batch(batch) => {
                for record in &batch.records {
                    self.tombstones += u64::from(record.has_ended());
                    self.changes += u64::from(!record.old.is_empty());
                }
            }
            Frame::Ack(ack) => self.fences += ack.rejected.len() as u64,
            Frame::Release(_) => self.releases += 1,
            Frame::Claim(_) => self.claims += 1,
            Frame::Promise(_) => self.promises += 1,
            Frame::ClaimRejection(refuse) => match refuse.reason {
                RejectionReason::Alive { .. } => self.refused_alive += 1,
                RejectionReason::Promised { .. } => self.refused_promised += 1,
                RejectionReason::Owner { .. } => self.refused_owner += 1,
                RejectionReason::NoCopy => {}
            },
            Frame::Relay(_) | Frame::LateRelay(_) => self.relays += 1,
            Frame::Egress(_) => self.egress += 1,
            _ => {}
        }
    }

    /// Describes the counters that are below their minimum for this many seeds.
    #[must_use]
    pub fn shortfalls(&self, seeds: u64) -> Vec<String> {
        let shortfall = |(label, count, floor): (&str, u64, u64)| {
            let due = floor * seeds / 100;
            (count < due).then(|| format!("only {count} {label}, at least {due} are due"))
        };
        self.rows().into_iter().filter_map(shortfall).collect()
    }
}

impl fmt::Display for Exercise {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (label, count, _) in self.rows() {
            writeln!(f, "{count:>12} {label}")?;
        }
        Ok(())
    }
}
