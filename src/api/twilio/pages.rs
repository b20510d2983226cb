//! The pages of a list.
//!
//! A list is sorted by [`Position`]: the creation time, newest first, and then the SID. A page's
//! `PageToken` holds the position at which the previous page ended, so resources that are added or
//! deleted in between shift no others. Without a token, the earlier pages are read and skipped.
//!
//! A list merges the running resources with a range of the stored ones. Of those, only the ones on
//! the page are built.

use std::collections::BTreeMap;

use axum::Json;
use axum::response::{IntoResponse as _, Response};
use callring_proto::base::sort::DynSort as _;
use callring_webhooks::twiml::archive::{Entry, Filter, Kind, Listing, Position, Query};
use serde_json::{Value, json};

use super::{AccountRequest, INVALID_PARAMETER, RestResult, TwilioError};

const PAGE_SIZE: usize = 50;
const PAGE_SIZE_MAX: usize = 1_000;
/// The most resources that a `Page` without a `PageToken` skips.
const SKIPPED_MAX: usize = 20_000;
const TOKEN_PREFIX: &str = "PA";

/// The requested page.
pub(super) struct Page {
    /// The page's number, from 0.
    number: usize,
    pub(super) size: usize,
    /// The position of the last resource on the previous page.
    after: Option<Position>,
}

/// The range of the creation times of the resources that can match, and the filter for them.
pub(super) struct Selection {
    /// The earliest creation time, in Unix seconds.
    pub(super) earliest: u64,
    /// The latest creation time, in Unix seconds.
    pub(super) latest: u64,
    pub(super) filter: Filter,
}

/// How the page after the requested one is found.
pub(super) enum NextPage {
    /// It begins after this position.
    After(Position),
    /// By its number alone, in a list that has an order of its own.
    ByNumber,
}

/// A resource that may be on the page.
enum Candidate {
    Running(Value),
    Stored(Entry),
}

impl Page {
    /// Returns the number of resources to skip, which is 0 if a token gives the page's start.
    fn skipped(&self) -> usize {
        match self.after {
            Some(_) => 0,
            None => self.offset(),
        }
    }

    /// Returns the number of resources on the earlier pages.
    pub(super) const fn offset(&self) -> usize {
        self.number * self.size
    }

    /// Returns the number of resources to find. The one after the page shows that another follows.
    fn needed(&self) -> usize {
        self.skipped() + self.size + 1
    }

    /// Returns the position after which the search for the page begins.
    pub(super) fn start(&self, selection: &Selection) -> Position {
        let start = Position::before(selection.latest);
        self.after.clone().unwrap_or(start.clone()).max(start)
    }

    /// Adds a running resource to `found`, and keeps only those that the page may need.
    pub(super) fn offer(&self, found: &mut BTreeMap<Position, Value>, resource: Value) {
        let position = Position::of(&resource);
        if self.after.as_ref().is_none_or(|after| position > *after) {
            found.insert(position, resource);
        }
        if found.len() > self.needed() {
            found.pop_last();
        }
    }
}

impl AccountRequest<'_> {
    /// Returns the filter for these parameters, each with the field that must have its value,
    /// either literally or as a normalised phone number.
    pub(super) fn filter_by(&self, parameters: &[(&str, &'static str)]) -> Filter {
        let mut filter = Filter::default();
        for (name, field) in parameters {
            if let Some(wanted) = self.form.get(name) {
                let number = self.settings().number(wanted);
                filter.require_text(field, &[wanted, number.as_deref().unwrap_or(wanted)]);
            }
        }
        filter
    }

    pub(super) fn page(&self) -> Result<Page, TwilioError> {
        let number = |name| {
            self.form
                .get(name)
                .and_then(|text| text.parse::<u32>().ok())
        };
        let parse_token = |token: &str| {
            token
                .strip_prefix(TOKEN_PREFIX)
                .and_then(Position::parse)
                .ok_or_else(|| {
                    let reason = "PageToken is not that of a `next_page_uri`";
                    TwilioError::invalid(INVALID_PARAMETER, reason)
                })
        };

        let page = Page {
            number: number("Page").unwrap_or(0) as usize,
            size: number("PageSize")
                .map_or(PAGE_SIZE, |size| (size as usize).clamp(1, PAGE_SIZE_MAX)),
            after: self.form.get("PageToken").map(parse_token).transpose()?,
        };
        if page.skipped() > SKIPPED_MAX {
            let reason = "such a Page needs the PageToken of `next_page_uri`";
            return Err(TwilioError::invalid(INVALID_PARAMETER, reason));
        }
        Ok(page)
    }

    /// Returns enough of the stored resources of this kind for the requested page.
    pub(super) async fn list_stored(
        &self,
        kind: Kind,
        selection: &Selection,
    ) -> Result<Listing, TwilioError> {
        let page = self.page()?;
        let Some(archive) = self.archive() else {
            return Ok(Listing::default());
        };
        if !archive.await_index().await {
            let reason = "the storage is unavailable, or its index is still being built";
            return Err(TwilioError::unavailable(reason));
        }

        let query = Query {
            kind,
            count: page.needed(),
            after: page.start(selection),
            oldest: selection.earliest,
            filter: &selection.filter,
        };
        Ok(archive.list(&query).await?)
    }

    /// Responds with the requested page of a list that is complete in memory.
    pub(super) async fn respond_page(&self, name: &str, all: Vec<Value>) -> RestResult {
        self.respond_merged(name, all, Listing::default()).await
    }

    /// Responds with the requested page of the resources that are `running` and those in `stored`.
    /// The running ones must have been read first, so that one that ends meanwhile is not missed.
    pub(super) async fn respond_merged(
        &self,
        name: &str,
        running: Vec<Value>,
        stored: Listing,
    ) -> RestResult {
        let page = self.page()?;
        let entries = stored.entries.into_iter();
        let entries = entries.map(|entry| (entry.position.clone(), Candidate::Stored(entry)));
        let running = running
            .into_iter()
            .map(|resource| (Position::of(&resource), Candidate::Running(resource)));
        let mut all = Vec::from_iter(entries.chain(running));

        // The storage may have been read only up to the position `until`. A running resource beyond
        // that position is left for a later page. Otherwise the next page's token would skip the
        // stored resources between the two positions.
        all.retain(|(position, _)| {
            page.after.as_ref().is_none_or(|after| position > after)
                && stored.until.as_ref().is_none_or(|until| position <= until)
        });
        all.dyn_sort_by(|(left, _), (right, _)| left.cmp(right));
        all.dedup_by(|(left, _), (right, _)| left == right);

        // The next page starts after this one's last resource or, if the resources that were read
        // do not exceed this page, where the reading of the storage has stopped.
        let end = page.skipped() + page.size;
        let next_after = match all.len() > end {
            true => Some(all[end - 1].0.clone()),
            false => stored.until,
        };
        let shown = all.into_iter().take(end).skip(page.skipped());
        let resources = self
            .resources_of(shown.map(|(_, candidate)| candidate).collect())
            .await?;
        Ok(self.page_response(name, &page, &resources, next_after.map(NextPage::After)))
    }

    /// Returns the response with the resources of a page, and the links to the other pages.
    pub(super) fn page_response(
        &self,
        name: &str,
        page: &Page,
        resources: &[Value],
        next: Option<NextPage>,
    ) -> Response {
        let filters = self.filter_query();
        let uri = |number: usize, after: Option<Position>| {
            let path = self.uri.path();
            let size = page.size;
            let token = after
                .map(|after| format!("&PageToken={TOKEN_PREFIX}{after}"))
                .unwrap_or_default();
            format!("{path}?{filters}PageSize={size}&Page={number}{token}")
        };

        let next_uri = next.map(|next| match next {
            NextPage::After(position) => uri(page.number + 1, Some(position)),
            NextPage::ByNumber => uri(page.number + 1, None),
        });

        let start = page.offset();
        let body = json!({
            "page": page.number,
            "page_size": page.size,
            "start": start,
            "end": (start + resources.len()).saturating_sub(1),
            name: resources,
            "uri": uri(page.number, page.after.clone()),
            "first_page_uri": uri(0, None),
            "previous_page_uri": page.number.checked_sub(1).map(|number| uri(number, None)),
            "next_page_uri": next_uri,
        });
        Json(body).into_response()
    }

    /// Returns the resources of a page, in the order of the list.
    async fn resources_of(&self, candidates: Vec<Candidate>) -> Result<Vec<Value>, TwilioError> {
        let mut resources = Vec::new();
        let mut entries = Vec::new();
        for candidate in candidates {
            match candidate {
                Candidate::Running(resource) => resources.push(resource),
                Candidate::Stored(entry) => entries.push(entry),
            }
        }
        if let Some(archive) = self.archive() {
            resources.extend(archive.resources_of(entries).await?);
        }

        let by_position = resources
            .into_iter()
            .map(|resource| (Position::of(&resource), resource));
        let in_order = BTreeMap::from_iter(by_position).into_values();
        Ok(Vec::from_iter(
            in_order.map(|resource| self.with_configured_fields(resource)),
        ))
    }

    /// Returns the request's query without the parameters that select the page, with `&` after each
    /// pair. The links to other pages begin with it.
    fn filter_query(&self) -> String {
        self.uri
            .query()
            .unwrap_or_default()
            .split('&')
            .filter(|pair| !pair.is_empty() && !pair.starts_with("Page"))
            .flat_map(|pair| [pair, "&"])
            .collect()
    }
}
