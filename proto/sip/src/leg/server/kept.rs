//! The peer's transactions in a call's record, and back out of it.

use super::{Answer, Machine, ServerTx, Servers};
use crate::effect::RequestId;
use crate::leg::image::{ServerImage, ServerTxImage};
use crate::message::Message;
use crate::transaction::server_invite::ServerInvite;
use crate::transaction::server_other::ServerOther;
use callring_base::time::Instant;

impl Servers {
    /// Their names, in the order of the images, and the one that was given last.
    pub(in crate::leg) fn names(&self) -> (Vec<RequestId>, u32) {
        (self.list.iter().map(|one| one.id).collect(), self.last_name)
    }

    pub(in crate::leg) fn restore(
        images: Vec<ServerTxImage>,
        (names, last_name): (Vec<RequestId>, u32),
        written: Instant,
    ) -> Self {
        let mut servers = Self {
            list: Vec::with_capacity(images.len()),
            last_name,
        };
        let mut names = names.into_iter();
        for image in images {
            let id = names.next().unwrap_or_else(|| servers.new_name());
            servers.list.push(ServerTx::restore(id, image, written));
        }
        servers
    }
}

impl ServerTx {
    /// What is decided counts as let out.
    pub(super) fn image(&self, now: Instant) -> ServerTxImage {
        let mut machine = self.machine.clone();
        if let Answer::Decided(status, bytes) = &self.answer {
            machine.finish(*status, bytes.clone(), now, &mut Vec::new());
        }
        ServerTxImage {
            key: self.key.clone(),
            method: self.method.clone(),
            cseq: self.cseq,
            reply: self.reply.clone(),
            machine: match &machine {
                Machine::Invite(machine) => ServerImage::Invite(machine.snapshot(now)),
                Machine::Other(machine) => ServerImage::Other(machine.snapshot(now)),
            },
            open: self.open().map(|one| one.request.bytes().clone()),
        }
    }

    pub(super) fn restore(id: RequestId, image: ServerTxImage, written: Instant) -> Self {
        let open = image.open.and_then(|bytes| Message::parse(bytes).ok());
        Self {
            id,
            key: image.key,
            method: image.method,
            cseq: image.cseq,
            reply: image.reply,
            machine: match &image.machine {
                ServerImage::Invite(one) => Machine::Invite(ServerInvite::restore(one, written)),
                ServerImage::Other(one) => Machine::Other(ServerOther::restore(one, written)),
            },
            answer: open.map_or(Answer::Out, |request| Answer::Open(Box::new(request))),
        }
    }
}
