//! One link, which is the QUIC connection between two nodes: its send queues and its reader and
//! writer tasks. The [`Fabric`] holds all links of this node.
//!
//! A link carries *frames*, the messages between the two nodes' shards:
//!
//! ```text
//!  shards --replication queue--> writer ==bidirectional stream==> reader --> shard (waits)
//!  shards --short queue--------> writer ==unidirectional stream=> reader --> shard (waits)
//! ```
//!
//! The replication stream carries the frames of replication, of liveness and of INVITE
//! reservations. All other frames are *short* frames. They are one-way messages: a shard's response
//! is a new frame in the other direction. Only the requests in `rpc` get a stream with a return
//! path. Short frames share one stream because they carry SIP messages, which must stay in order: a
//! 200 must not overtake its 180.
//!
//! All queues are bounded. A full replication queue closes the link, because a gap in that stream
//! cannot be repaired, whereas the shards resend the current state over a new link. A full short
//! queue drops the frame. Malformed data closes the link. Only frame headers are parsed here.

use std::iter;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use callring_proto::base::ids::MemberId;
use callring_proto::cluster::membership::Identity;
use callring_proto::cluster::wire;
use rustls::pki_types::CertificateDer;
use tokio::sync::mpsc;
use tokio::task::{JoinError, JoinSet};

use super::FabricInput;
use super::fabric::{Fabric, FabricEvent};
use super::{revoke, rpc};
use crate::stats::FabricCounters;
use crate::util::{JoinSetExt as _, requeue};

/// The capacity of the replication queue. If it fills up, the member is too slow and the link is
/// closed.
const REPLICATION_QUEUE_FRAMES: usize = 16_384;
/// The capacity of the short queue. If it is full, new frames are dropped and the protocol retries.
const SHORT_QUEUE_FRAMES: usize = 4_096;
/// The maximum number of frames per write.
const FRAMES_PER_WRITE: usize = 256;
/// The maximum number of bytes per read.
const READ_BYTES: usize = 256 << 10;
/// First byte of a unidirectional stream that carries frames.
const STREAM_FRAMES: u8 = 1;
/// First byte of a unidirectional stream that carries one message of chitchat, the library that
/// gossips the members' metadata.
const STREAM_METADATA: u8 = 2;
/// chitchat keeps its messages below a datagram's size.
pub(super) const METADATA_BYTES_MAX: usize = 65_536;

/// The QUIC application error code with which a link is closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CloseCode {
    /// This node is stopping.
    Stopping = 1,
    /// A newer link or incarnation replaces this one.
    Replaced = 2,
    /// Malformed data was received.
    Malformed = 3,
    /// The replication queue overflowed.
    Overflow = 4,
    /// A stream ended unexpectedly.
    Stream = 5,
    /// No link is to be established.
    Refused = 6,
    /// The remote certificate is revoked. The close reason is the revocation line.
    Revoked = 7,
}

pub(super) fn close(connection: &quinn::Connection, code: CloseCode, reason: &str) {
    connection.close(quinn::VarInt::from_u32(code as u32), reason.as_bytes());
}

/// A shard's handle for sending on a link. It never blocks.
#[derive(Clone)]
pub(crate) struct LinkSender {
    replication: mpsc::Sender<Bytes>,
    short: mpsc::Sender<Bytes>,
    connection: quinn::Connection,
    counters: Arc<FabricCounters>,
}

impl std::fmt::Debug for LinkSender {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("LinkSender(..)")
    }
}

impl LinkSender {
    /// Queues a frame on the replication stream. Closes the link if the queue is full.
    pub(crate) fn send_replication(&self, frame: Bytes) {
        let is_full = matches!(
            self.replication.try_send(frame),
            Err(mpsc::error::TrySendError::Full(_))
        );
        if is_full && self.connection.close_reason().is_none() {
            self.counters.lane_overflows.increment();
            close(&self.connection, CloseCode::Overflow, "send queue overflow");
        }
    }

    /// Closes the link, whose other end has given it up during a stall of this node.
    pub(crate) fn close_after_stall(&self) {
        close(&self.connection, CloseCode::Stream, "stalled");
    }

    /// Queues a short frame, or drops it if the queue is full.
    pub(crate) fn send_short(&self, frame: Bytes) {
        if let Err(mpsc::error::TrySendError::Full(_)) = self.short.try_send(frame) {
            self.counters.short_frames_dropped.increment();
        }
    }
}

/// The node at the remote end of a link.
#[derive(Clone, Debug)]
pub(crate) struct RemoteMember {
    /// The name in its certificate.
    pub(crate) name: Arc<str>,
    /// Its node ID and incarnation.
    pub(crate) member: MemberId,
    /// Its advertised cluster address.
    pub(crate) address: SocketAddr,
    /// Its number of shards.
    pub(crate) shards: u16,
    /// The certificate that it presented.
    pub(crate) certificate: Option<CertificateDer<'static>>,
}

impl RemoteMember {
    /// Its identity in the membership protocol.
    pub(crate) fn identity(&self) -> Identity {
        Identity {
            name: self.name.clone(),
            addr: self.address,
            incarnation: self.member.incarnation,
        }
    }
}

/// A link that has completed the hello exchange.
pub(super) struct Link {
    pub(super) fabric: Arc<Fabric>,
    pub(super) connection: quinn::Connection,
    pub(super) remote: RemoteMember,
    /// Numbers the links between the two nodes, so that shards can ignore the frames of an earlier
    /// one.
    pub(super) session: u64,
    pub(super) replication_out: quinn::SendStream,
    pub(super) replication_in: quinn::RecvStream,
}

impl Link {
    /// Runs the link until the connection closes or a task fails. Shards receive all of its frames
    /// between its `Up` and its `Down`.
    pub(super) async fn run(self) {
        let Self {
            fabric,
            connection,
            remote,
            session,
            replication_out,
            replication_in,
        } = self;

        let member = remote.member;
        let counters = fabric.counters.clone();
        let (replication, replication_queue) = mpsc::channel(REPLICATION_QUEUE_FRAMES);
        let (short, short_queue) = mpsc::channel(SHORT_QUEUE_FRAMES);
        let sender = LinkSender {
            replication,
            short,
            connection: connection.clone(),
            counters: counters.clone(),
        };

        counters.links_up.increment();
        tracing::info!(peer = %remote.name, ?member, session, "link up");
        announce_link_up(&fabric, &remote, session, sender).await;

        let dispatcher = FrameDispatcher {
            fabric: fabric.clone(),
            member,
            address: remote.address,
            session,
        };
        let mut tasks = JoinSet::new();
        tasks.spawn_boxed(write_replication(
            replication_out,
            replication_queue,
            counters.clone(),
        ));
        tasks.spawn_boxed(read_replication(replication_in, dispatcher.clone()));
        tasks.spawn_boxed(write_short(
            connection.clone(),
            short_queue,
            counters.clone(),
        ));
        tasks.spawn_boxed(accept_uni_streams(connection.clone(), dispatcher));
        let requests = rpc::accept(fabric.clone(), connection.clone(), member.node);
        tasks.spawn_boxed(requests);
        tasks.spawn_boxed(read_datagrams(fabric.clone(), connection.clone(), member));
        tasks.spawn_boxed(revoke::watch(fabric.clone(), connection.clone()));

        // None of the tasks ends while the link works, so the first to end closes it.
        let end = LinkEnd::from_joined(tasks.join_next().await);
        fabric.learn_revocation_from_close(&connection);
        if end.code == CloseCode::Malformed && connection.close_reason().is_none() {
            counters.garbage.increment();
            tracing::warn!(
                peer = %remote.name,
                why = end.reason,
                "link closed: received malformed data"
            );
        }
        close(&connection, end.code, &end.reason);
        tasks.shutdown().await;

        let reason = connection.close_reason().map(|reason| reason.to_string());
        tracing::info!(peer = %remote.name, ?member, session, reason, "link down");
        counters.links_down.increment();
        for inbox in fabric.inboxes.iter() {
            let _ = inbox.send(FabricInput::Down { member, session }).await;
        }
        let _ = fabric.events.send(FabricEvent::LinkDown(remote)).await;
    }
}

/// Notifies the shards and the control task that the link is up.
async fn announce_link_up(
    fabric: &Fabric,
    remote: &RemoteMember,
    session: u64,
    sender: LinkSender,
) {
    for inbox in fabric.inboxes.iter() {
        let up = FabricInput::Up {
            member: remote.member,
            session,
            shards: remote.shards,
            sender: sender.clone(),
        };
        let _ = inbox.send(up).await;
    }
    let _ = fabric
        .events
        .send(FabricEvent::LinkUp(remote.clone()))
        .await;
}

/// Why a link's task ended. The first task to end closes the link.
pub(super) struct LinkEnd {
    code: CloseCode,
    reason: String,
}

impl LinkEnd {
    pub(super) fn new(code: CloseCode, reason: impl std::fmt::Display) -> Self {
        Self {
            code,
            reason: reason.to_string(),
        }
    }

    fn stopping() -> Self {
        Self::new(CloseCode::Stopping, "stopping")
    }

    /// Converts the result of joining the first task that ended.
    fn from_joined(joined: Option<Result<Self, JoinError>>) -> Self {
        match joined {
            Some(Ok(end)) => end,
            Some(Err(error)) if error.is_panic() => {
                tracing::error!(
                    %error,
                    "internal error (panic); closing the link and reconnecting"
                );
                Self::stream("internal")
            }
            Some(Err(_)) | None => Self::stream("ended"),
        }
    }

    pub(super) fn stream(error: impl std::fmt::Display) -> Self {
        Self::new(CloseCode::Stream, error)
    }

    pub(super) fn malformed(error: impl std::fmt::Display) -> Self {
        Self::new(CloseCode::Malformed, error)
    }
}

/// Concatenates frames into one chunk. For each chunk in a packet, quinn scans all earlier
/// unacknowledged chunks, so thousands of small ones slow a link down the further it falls behind.
fn concat_frames(frames: &[Bytes]) -> Bytes {
    match frames {
        [frame] => frame.clone(),
        _ => frames.concat().into(),
    }
}

/// Waits for frames, and appends them to `frames`. Returns their number, which is 0 once the queue
/// has closed.
async fn next_frames(queue: &mut mpsc::Receiver<Bytes>, frames: &mut Vec<Bytes>) -> usize {
    let Some(first) = queue.recv().await else {
        return 0;
    };
    // The shards that are about to run on this thread can add their frames to the same packet.
    requeue().await;

    let before = frames.len();
    frames.push(first);
    frames.extend(iter::from_fn(|| queue.try_recv().ok()).take(FRAMES_PER_WRITE - 1));
    frames.len() - before
}

/// Writes queued frames to the replication stream. The `lane_*` counters refer to this stream.
async fn write_replication(
    mut stream: quinn::SendStream,
    mut queue: mpsc::Receiver<Bytes>,
    counters: Arc<FabricCounters>,
) -> LinkEnd {
    let mut frames = Vec::with_capacity(FRAMES_PER_WRITE);
    while next_frames(&mut queue, &mut frames).await > 0 {
        counters.lane_frames_out.add(frames.len() as u64);
        if let Err(error) = stream.write_chunk(concat_frames(&frames)).await {
            return LinkEnd::stream(error);
        }
        frames.clear();
    }
    // Every shard has dropped its sender, so the node is stopping.
    LinkEnd::stopping()
}

/// Writes queued short frames to one unidirectional stream.
async fn write_short(
    connection: quinn::Connection,
    mut queue: mpsc::Receiver<Bytes>,
    counters: Arc<FabricCounters>,
) -> LinkEnd {
    let mut stream = match connection.open_uni().await {
        Ok(stream) => stream,
        Err(error) => return LinkEnd::stream(error),
    };

    let mut frames = Vec::with_capacity(FRAMES_PER_WRITE + 1);
    frames.push(Bytes::from_static(&[STREAM_FRAMES]));
    loop {
        let count = next_frames(&mut queue, &mut frames).await;
        if count == 0 {
            return LinkEnd::stopping();
        }
        if let Err(error) = stream.write_chunk(concat_frames(&frames)).await {
            return LinkEnd::stream(error);
        }
        counters.short_frames_out.add(count as u64);
        frames.clear();
    }
}

/// Sends one chitchat message.
pub(super) async fn write_metadata(
    connection: &quinn::Connection,
    message: Bytes,
) -> Result<(), String> {
    let mut stream = connection
        .open_uni()
        .await
        .map_err(|error| error.to_string())?;
    let mut chunks = [Bytes::from_static(&[STREAM_METADATA]), message];
    stream
        .write_all_chunks(&mut chunks)
        .await
        .map_err(|error| error.to_string())?;
    stream.finish().map_err(|error| error.to_string())
}

/// The stream on which frames have arrived.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StreamKind {
    Replication,
    Short,
}

/// Dispatches a link's incoming frames to the shards.
#[derive(Clone)]
struct FrameDispatcher {
    fabric: Arc<Fabric>,
    member: MemberId,
    address: SocketAddr,
    session: u64,
}

impl FrameDispatcher {
    /// Delivers every complete frame in `buffer`, waiting if a shard's queue is full. Returns the
    /// number of frames.
    async fn deliver(&self, buffer: &mut BytesMut, stream: StreamKind) -> Result<u64, LinkEnd> {
        let mut count = 0;
        while let Some((header, bytes)) = wire::split(buffer).map_err(LinkEnd::malformed)? {
            // `is_replication` is true for the frames that belong on the replication stream.
            if header.is_replication() != (stream == StreamKind::Replication) {
                return Err(LinkEnd::malformed("a frame on the wrong kind of stream"));
            }

            let shard = usize::from(header.address.to_shard);
            let Some(inbox) = self.fabric.inboxes.get(shard) else {
                return Err(LinkEnd::malformed(format!(
                    "a frame for unknown shard {shard}"
                )));
            };

            let frame = FabricInput::Frame {
                from: self.member,
                session: self.session,
                bytes,
            };
            if inbox.send(frame).await.is_err() {
                return Err(LinkEnd::stopping());
            }
            count += 1;
        }
        Ok(count)
    }
}

async fn read_replication(mut stream: quinn::RecvStream, dispatcher: FrameDispatcher) -> LinkEnd {
    let mut buffer = BytesMut::new();
    loop {
        match stream.read_chunk(READ_BYTES, true).await {
            Ok(Some(chunk)) => buffer.extend_from_slice(&chunk.bytes),
            Ok(None) => return LinkEnd::stream("the replication stream ended"),
            Err(error) => return LinkEnd::stream(error),
        }
        match dispatcher
            .deliver(&mut buffer, StreamKind::Replication)
            .await
        {
            Ok(count) => dispatcher.fabric.counters.lane_frames_in.add(count),
            Err(end) => return end,
        }
    }
}

/// Accepts the remote end's unidirectional streams, and reads each in a task of its own.
async fn accept_uni_streams(connection: quinn::Connection, dispatcher: FrameDispatcher) -> LinkEnd {
    // QUIC's limit on concurrent streams bounds this set.
    let mut readers = JoinSet::new();
    loop {
        tokio::select! {
            stream = connection.accept_uni() => match stream {
                Ok(stream) => { readers.spawn_boxed(read_uni_stream(stream, dispatcher.clone())); }
                Err(error) => return LinkEnd::stream(error),
            },
            Some(ended) = readers.join_next() => match ended {
                Ok(Ok(())) => {}
                Ok(Err(end)) => return end,
                Err(error) => return LinkEnd::stream(error),
            },
        }
    }
}

/// Reads one unidirectional stream. Its first byte says whether it carries short frames or one
/// chitchat message.
async fn read_uni_stream(
    mut stream: quinn::RecvStream,
    dispatcher: FrameDispatcher,
) -> Result<(), LinkEnd> {
    let mut kind = [0];
    if stream.read_exact(&mut kind).await.is_err() {
        return Ok(());
    }

    match kind {
        [STREAM_FRAMES] => {}
        [STREAM_METADATA] => {
            let message = stream
                .read_to_end(METADATA_BYTES_MAX)
                .await
                .map_err(LinkEnd::malformed)?;
            dispatcher
                .fabric
                .on_metadata(dispatcher.address, message.into());
            return Ok(());
        }
        [other] => {
            return Err(LinkEnd::malformed(format!(
                "a stream of unknown kind {other}"
            )));
        }
    }

    let mut buffer = BytesMut::new();
    loop {
        match stream.read_chunk(READ_BYTES, true).await {
            Ok(Some(chunk)) => buffer.extend_from_slice(&chunk.bytes),
            Ok(None) if buffer.is_empty() => return Ok(()),
            Ok(None) => return Err(LinkEnd::malformed("a truncated frame")),
            // The connection has closed. The link's other tasks report why.
            Err(_) => return Ok(()),
        }
        let count = dispatcher.deliver(&mut buffer, StreamKind::Short).await?;
        dispatcher.fabric.counters.short_frames_in.add(count);
    }
}

/// Passes membership datagrams to the control task, and drops them if its queue is full.
async fn read_datagrams(
    fabric: Arc<Fabric>,
    connection: quinn::Connection,
    member: MemberId,
) -> LinkEnd {
    loop {
        match connection.read_datagram().await {
            Ok(bytes) => {
                fabric.counters.datagrams_in.increment();
                let event = FabricEvent::MembershipDatagram(member.node, bytes);
                if fabric.events.try_send(event).is_err() {
                    fabric.counters.datagrams_dropped.increment();
                }
            }
            Err(error) => return LinkEnd::stream(error),
        }
    }
}
