//! The resource `Queues`.
//!
//! The queues' host has each queue of the application that is stored or was recently used
//! (docs/queues.md). A `QueueSid` is a hash of the queue's name, so it is looked up in their list.

use axum::http::StatusCode;
use axum::response::IntoResponse as _;
use callring_proto::queues::limits::CALLERS_MAX;
use callring_proto::queues::{QueueError, QueueName, QueueStatus, Request, Status};
use callring_twiml::{API_VERSION, QUEUE_SIZE_DEFAULT, check_queue_name, queue_sid};
use serde_json::{Value, json};

use super::calls::NOT_DELETABLE;
use super::{AccountRequest, INVALID_PARAMETER, RestResult, TwilioError, dates};

/// Twilio's error code for the name of a queue that exists already.
const QUEUE_EXISTS: u32 = 22_003;

impl AccountRequest<'_> {
    /// Sends a request to the queues' host.
    pub(super) async fn ask_queue_host(&self, request: Request) -> Result<Status, TwilioError> {
        let response = self.api.node.queues(request).await;
        response.map_err(|error| match error {
            QueueError::NoQueue => self.not_found(),
            QueueError::NotEmpty => TwilioError::invalid(NOT_DELETABLE, error.to_string()),
            QueueError::TooManyAgents | QueueError::DirectoryFull | QueueError::UnknownUser => {
                TwilioError::invalid(INVALID_PARAMETER, error.to_string())
            }
            QueueError::Unavailable => TwilioError::unavailable(error.to_string()),
        })
    }

    pub(super) fn queue_name(&self, name: &str) -> QueueName {
        QueueName {
            app: self.app.config.settings.name.to_owned(),
            name: name.to_owned(),
        }
    }

    async fn queues(&self) -> Result<Vec<QueueStatus>, TwilioError> {
        let app = self.app.config.settings.name.to_owned();
        match self.ask_queue_host(Request::List(Some(app))).await? {
            Status::List(queues, _) => Ok(queues),
            _ => Err(TwilioError::unavailable(
                "the queues' host has sent no list",
            )),
        }
    }

    pub(super) async fn find_queue(&self, sid: &str) -> Result<QueueStatus, TwilioError> {
        let account_sid = &self.settings().account_sid;
        let mut queues = self.queues().await?.into_iter();
        let found = queues.find(|queue| queue_sid(account_sid, &queue.name) == sid);
        found.ok_or_else(|| self.not_found())
    }

    /// Returns the path of a queue, without `.json`.
    pub(super) fn queue_path(&self, sid: &str) -> String {
        let account_sid = &self.settings().account_sid;
        format!("/{API_VERSION}/Accounts/{account_sid}/Queues/{sid}")
    }

    fn queue_resource(&self, queue: &QueueStatus) -> Value {
        let account_sid = &self.settings().account_sid;
        let sid = queue_sid(account_sid, &queue.name);
        let path = self.queue_path(&sid);
        json!({
            "account_sid": account_sid,
            "sid": sid,
            "friendly_name": queue.name,
            "current_size": queue.callers,
            "max_size": queue.max,
            "average_wait_time": queue.average_wait_s,
            "date_created": null,
            "date_updated": null,
            "uri": format!("{path}.json"),
            "subresource_uris": {"members": format!("{path}/Members.json")},
        })
    }

    fn max_size(&self) -> Result<Option<u32>, TwilioError> {
        let max = self.form.number("MaxSize", CALLERS_MAX.into())?;
        Ok(max.map(|max| u32::try_from(max).expect("it is at most CALLERS_MAX")))
    }

    async fn store_queue(&self, queue: &QueueStatus) -> Result<(), TwilioError> {
        let request = Request::Store(self.queue_name(&queue.name), queue.max);
        self.ask_queue_host(request).await.map(drop)
    }

    pub(super) async fn list_queues(&self) -> RestResult {
        dates::reject_others(&self.form, &[])?;
        let queues = self.queues().await?;
        let resources = queues.iter().map(|queue| self.queue_resource(queue));
        self.respond_page("queues", resources.collect()).await
    }

    pub(super) async fn create_queue(&self) -> RestResult {
        let name = self.form.get("FriendlyName").unwrap_or_default();
        check_queue_name(name)
            .map_err(|reason| (INVALID_PARAMETER, format!("FriendlyName: {reason}")))?;
        let queue = QueueStatus {
            name: name.to_owned(),
            max: self.max_size()?.unwrap_or(QUEUE_SIZE_DEFAULT),
            ..QueueStatus::default()
        };

        if self.queues().await?.iter().any(|other| other.name == name) {
            let reason = format!("a queue with the name {name:?} exists already");
            return Err(TwilioError::invalid(QUEUE_EXISTS, reason));
        }
        self.store_queue(&queue).await?;
        Ok(self.respond_created(self.queue_resource(&queue)))
    }

    pub(super) async fn fetch_queue(&self, sid: &str) -> RestResult {
        Ok(self.respond(self.queue_resource(&self.find_queue(sid).await?)))
    }

    pub(super) async fn update_queue(&self, sid: &str) -> RestResult {
        let mut queue = self.find_queue(sid).await?;
        if (self.form.get("FriendlyName")).is_some_and(|name| name != queue.name) {
            let reason = "a queue cannot be renamed, because its SID is derived from its name";
            return Err(TwilioError::invalid(INVALID_PARAMETER, reason));
        }

        if let Some(max) = self.max_size()? {
            queue.max = max;
            self.store_queue(&queue).await?;
        }
        Ok(self.respond(self.queue_resource(&queue)))
    }

    pub(super) async fn delete_queue(&self, sid: &str) -> RestResult {
        let name = self.queue_name(&self.find_queue(sid).await?.name);
        self.ask_queue_host(Request::Remove(name)).await?;
        Ok(StatusCode::NO_CONTENT.into_response())
    }
}
