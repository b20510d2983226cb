//! Items of earlier releases, kept so that programs written for them still compile.

use std::net::IpAddr;
use std::sync::Arc;

use callring_app::{Message, Reply, Source};

use crate::routing::{Plan, Router};

/// What `B2bua::new` accepts: any [`Router`], or a closure of release caf3a55, which takes the
/// source as an `IpAddr`. `Kind` is inferred, and only keeps the two impls from overlapping.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a `Router`",
    note = "implement `Router`, or pass a closure `|invite: &Message, source: Source<'_>| ...`"
)]
pub trait IntoRouter<Kind> {
    /// Converts `self` to a shared router.
    fn into_router(self) -> Arc<dyn Router>;
}

impl<R: Router> IntoRouter<()> for R {
    fn into_router(self) -> Arc<dyn Router> {
        Arc::new(self)
    }
}

impl<F> IntoRouter<IpAddr> for F
where
    F: Fn(&Message, IpAddr) -> Result<Plan, Reply> + Send + Sync + 'static,
{
    fn into_router(self) -> Arc<dyn Router> {
        Arc::new(move |invite: &Message, source: Source<'_>| self(invite, source.address))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_closure_receives_the_invite_and_source_address() {
        let closure = |invite: &Message, address: IpAddr| {
            Ok(Plan {
                targets: vec![format!("{} from {address}", invite.call_id())],
                ..Plan::default()
            })
        };
        let invite = "INVITE sip:bob@example.com SIP/2.0\r\n\
            Via: SIP/2.0/UDP 192.0.2.1;branch=z9hG4bK1\r\n\
            From: <sip:alice@example.com>;tag=1\r\n\
            To: <sip:bob@example.com>\r\n\
            Call-ID: one\r\n\
            CSeq: 1 INVITE\r\n\
            Contact: <sip:alice@192.0.2.1>\r\n\
            Max-Forwards: 70\r\n\
            Content-Length: 0\r\n\r\n";
        let invite = Message::parse(invite.into()).unwrap();
        let source = Source::from(IpAddr::from([192, 0, 2, 7]));
        let plan = closure.into_router().route(&invite, source).unwrap();
        assert_eq!(plan.targets, ["one from 192.0.2.7"]);
    }
}
