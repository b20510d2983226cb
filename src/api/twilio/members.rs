//! The resource `Members` of a queue, which are its waiting callers.
//!
//! The queues' host has the order of the callers and the keys of their calls. Only a call's TwiML
//! session has the leg that waits, which determines the `CallSid`.

use std::collections::{BTreeMap, BTreeSet};

use callring_proto::queues::{CallerSelection, CallerStatus, Request, Status};
use callring_twiml::{
    Form, QueuedLeg, Update, call_sid, check_update, date, leg_number, queue_sid,
};
use serde_json::{Value, json};

use super::calls::now_ms;
use super::pages::NextPage;
use super::{AccountRequest, INVALID_PARAMETER, RestResult, TwilioError, dates};

/// Stands for the first member in place of a `CallSid`.
const FRONT: &str = "Front";
/// The number of callers that a search for the first member reads at a time. It passes over those
/// that are just leaving.
const FRONT_BATCH: usize = 8;

/// A leg that waits in a queue.
struct Member {
    leg: QueuedLeg,
    status: CallerStatus,
}

impl Member {
    fn sid(&self) -> String {
        call_sid(&self.status.call.to_string(), leg_number(&self.leg.name))
    }
}

impl AccountRequest<'_> {
    async fn callers(
        &self,
        queue: &str,
        selection: CallerSelection,
    ) -> Result<Vec<CallerStatus>, TwilioError> {
        let request = Request::Show(self.queue_name(queue), selection);
        match self.ask_queue_host(request).await? {
            Status::Queue(detail) => Ok(detail.callers),
            _ => Err(TwilioError::unavailable(
                "the queues' host has sent no queue",
            )),
        }
    }

    /// Finds the legs of these callers, and omits those that have left since.
    async fn members(
        &self,
        queue: &str,
        callers: Vec<CallerStatus>,
    ) -> Result<Vec<Member>, TwilioError> {
        let now = now_ms();
        let keys = BTreeSet::from_iter(callers.iter().map(|caller| caller.call.to_string()));
        let calls = self.query_calls(Vec::from_iter(keys)).await?;
        let mut legs_by_call = BTreeMap::from_iter(
            (calls.iter()).map(|call| (call.key().to_owned(), call.legs_in_queue(queue))),
        );

        let members = callers.into_iter().filter_map(|status| {
            // Several legs of one call can wait in the same queue. Their waits tell them apart.
            let legs = legs_by_call.get_mut(&status.call.to_string())?;
            let entered_at = now.saturating_sub(status.wait_ms);
            let index =
                (0..legs.len()).min_by_key(|at| legs[*at].entered_at.abs_diff(entered_at))?;
            let leg = legs.remove(index);
            Some(Member { leg, status })
        });
        Ok(members.collect())
    }

    /// Returns the first member that `accepts` accepts, among those that a path selects with a
    /// `CallSid` or with `Front`.
    async fn find_member<Accepted: Future<Output = Result<bool, TwilioError>>>(
        &self,
        queue: &str,
        sid: &str,
        accepts: impl Fn(&Member) -> Accepted,
    ) -> Result<Member, TwilioError> {
        let mut selection = if sid == FRONT {
            CallerSelection::Range {
                skip: 0,
                limit: FRONT_BATCH,
            }
        } else {
            let (call, _) = (self.call_with_leg(sid).await?).ok_or_else(|| self.not_found())?;
            CallerSelection::Call(call.state.key().parse().map_err(|_| self.not_found())?)
        };

        loop {
            let callers = self.callers(queue, selection).await?;
            let count = callers.len();
            for member in self.members(queue, callers).await? {
                if (sid == FRONT || member.sid() == sid) && accepts(&member).await? {
                    return Ok(member);
                }
            }

            // The search starts at the front again, because the callers have moved up meanwhile.
            match &mut selection {
                CallerSelection::Range { limit, .. } if count == *limit => *limit *= 2,
                _ => return Err(self.not_found()),
            }
        }
    }

    fn member_resource(&self, queue: &str, member: &Member) -> Value {
        let queue_sid = queue_sid(&self.settings().account_sid, queue);
        let sid = member.sid();
        json!({
            "call_sid": sid,
            "queue_sid": queue_sid,
            "position": member.status.position,
            "wait_time": member.status.wait_ms / 1_000,
            "date_enqueued": date(member.leg.entered_at),
            "uri": format!("{}/Members/{sid}.json", self.queue_path(&queue_sid)),
        })
    }

    pub(super) async fn list_members(&self, queue_sid: &str) -> RestResult {
        dates::reject_others(&self.form, &[])?;
        let page = self.page()?;
        let queue = self.find_queue(queue_sid).await?.name;

        // The caller after the page shows that another page follows.
        let selection = CallerSelection::Range {
            skip: page.offset(),
            limit: page.size + 1,
        };
        let mut callers = self.callers(&queue, selection).await?;
        let next = (callers.len() > page.size).then_some(NextPage::ByNumber);
        callers.truncate(page.size);

        let members = self.members(&queue, callers).await?;
        let resource = |member| self.member_resource(&queue, member);
        let resources = Vec::from_iter(members.iter().map(resource));
        Ok(self.page_response("queue_members", &page, &resources, next))
    }

    pub(super) async fn fetch_member(&self, queue_sid: &str, sid: &str) -> RestResult {
        let queue = self.find_queue(queue_sid).await?.name;
        let member = self
            .find_member(&queue, sid, |_| async { Ok(true) })
            .await?;
        Ok(self.respond(self.member_resource(&queue, &member)))
    }

    /// Takes a member out of its queue, and gives it the document at `Url`. A member's call accepts
    /// only one such update, so concurrent requests for `Front` get different members.
    pub(super) async fn dequeue_member(&self, queue_sid: &str, sid: &str) -> RestResult {
        let mut form: Form = self.form.clone();
        form.0.retain(|(name, _)| name == "Url" || name == "Method");
        check_update(&form)?;
        if form.get("Url").is_none() {
            return Err(TwilioError::invalid(INVALID_PARAMETER, "Url is required"));
        }

        let redirect = |member: &Member| {
            let key = member.status.call.to_string();
            let update = Update {
                leg: member.leg.name.clone(),
                form: form.clone(),
                interrupts: vec![member.leg.name.clone()],
                is_for_queue_member: true,
                ..Update::default()
            };
            async move { self.send_update(&key, &update).await }
        };
        let queue = self.find_queue(queue_sid).await?.name;
        let member = self.find_member(&queue, sid, redirect).await?;

        self.await_updates(&member.status.call.to_string()).await;
        Ok(self.respond(self.member_resource(&queue, &member)))
    }
}
