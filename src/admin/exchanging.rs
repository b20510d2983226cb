//! What the desk does for the exchange: it shows its figures, and of other members' requests passes
//! on those that are for it. Must not know what they say.

use std::sync::Arc;

use bytes::Bytes;

use super::desk::Desk;
use crate::Node;
use crate::exchange::{Exchange, Figures};

impl Desk {
    pub(crate) fn exchanging(mut self, node: &Node, exchange: Arc<Exchange>) -> Self {
        self.exchange = Some(exchange);
        self.answer_members(node);
        self
    }

    pub(super) fn answer_members(&self, node: &Node) {
        let (gather, exchange) = (self.gather.clone(), self.exchange.clone());
        node.set_admin_service(Arc::new(move |asker, request| {
            if exchange
                .as_ref()
                .is_some_and(|one| one.hear(asker, &request))
            {
                return Box::pin(async { Bytes::new() });
            }
            let gather = gather.clone();
            Box::pin(async move { gather.reply(&request).await })
        }));
    }

    pub(super) fn app_figures(&self) -> Vec<Figures> {
        let apps = self.exchange.iter().flat_map(|exchange| exchange.apps());
        apps.map(|app| app.figures()).collect()
    }
}
