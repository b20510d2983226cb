//! Refuses links to members that are too old to share a cluster with this release.
//!
//! A hello shows the wire versions of its sender, which excludes release 0.1.0. Release 0.1.1 has
//! the same wire version as 0.1.2, and is recognised only when its metadata arrives. Its link is
//! then closed, and that process gets no other.

use std::collections::BTreeMap;
use std::sync::Arc;

use callring_proto::base::ids::NodeId;
use callring_proto::base::time::Instant;
use callring_proto::cluster::view::View;
use callring_proto::cluster::wire::{Hello, HelloRefusal, VERSION};

use super::link::{self, CloseCode};
use super::link_table::LinkTable;

/// Why a member is too old, and what the operator must do.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum TooOld {
    #[error(
        "it supports only wire version {0}, and version {VERSION} is required; upgrade every member \
         to 0.1.2 first, without `wire_max`"
    )]
    WireVersion(u8),
    #[error("it runs release {0}; upgrade every member to 0.1.2 first")]
    Release(Arc<str>),
}

impl TooOld {
    /// Checks the highest wire version that a member supports.
    pub(super) fn by_wire_version(max: u8) -> Option<Self> {
        (max < VERSION).then_some(Self::WireVersion(max))
    }

    /// Checks a member's software version, such as `0.1.1+2c442610`.
    fn by_release(version: &Arc<str>) -> Option<Self> {
        let number = version.split('+').next();
        matches!(number, Some("0.1.0" | "0.1.1")).then(|| Self::Release(version.clone()))
    }
}

/// A process whose metadata has shown a release that is too old.
struct OldProcess {
    /// Its boot ID. Its incarnation number rises whenever it is declared Down.
    boot: u32,
    reason: TooOld,
}

/// The latest such process of each node.
#[derive(Default)]
pub(super) struct OldReleases(BTreeMap<NodeId, OldProcess>);

impl OldReleases {
    /// Returns why the sender of `hello` is too old, if it is.
    pub(super) fn reason(&self, node: NodeId, hello: &Hello) -> Option<TooOld> {
        TooOld::by_wire_version(hello.wire_max).or_else(|| {
            let process = self.0.get(&node)?;
            (process.boot == hello.incarnation.boot).then(|| process.reason.clone())
        })
    }
}

/// Closes the links to the members of `view` whose release is too old, and remembers them.
pub(super) fn unlink(table: &mut LinkTable, view: &View) {
    for member in view
        .live()
        .filter(|member| member.known && member.id != view.me)
    {
        let Some(reason) = TooOld::by_release(&member.meta.version) else {
            continue;
        };

        let node = member.id.node;
        let boot = member.id.incarnation.boot;
        let known = table.old_releases.0.get(&node);
        if known.is_none_or(|process| process.boot != boot) {
            tracing::warn!(peer = %member.name, %reason, "refusing a member that is too old");
            table
                .old_releases
                .0
                .insert(node, OldProcess { boot, reason });
        }

        // The link may already lead to the upgraded process, which the view does not have yet.
        if let Some(entry) = table.links.get(&node)
            && entry.remote.member.incarnation.boot == boot
        {
            link::close(
                &entry.connection,
                CloseCode::Refused,
                "too old: upgrade to 0.1.2 first",
            );
        }
    }
}

/// Refuses the hello of a member that is too old, and logs the reason. `name` is the name in its
/// certificate.
pub(super) fn check(
    table: &mut LinkTable,
    name: &str,
    hello: &Hello,
    now: Instant,
) -> Result<(), HelloRefusal> {
    let Some(reason) = table.old_releases.reason(NodeId::of(name), hello) else {
        return Ok(());
    };

    warn(table, name, &reason, now);
    // An old release can decode no refusal that is more specific.
    Err(HelloRefusal::Version {
        min: VERSION,
        max: VERSION,
    })
}

/// Logs that a member is too old, at a limited rate.
pub(super) fn warn(table: &mut LinkTable, name: &str, reason: &TooOld, now: Instant) {
    if let Some(suppressed) = table.permit_warning(now) {
        tracing::warn!(peer = name, %reason, passed_over = suppressed, "refusing a member that is too old");
    }
}
