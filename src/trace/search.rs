//! The criteria of a search in the call history, and their form in a request.

use std::fmt;
use std::str::FromStr;

use callring_proto::app::Reason;
use callring_runtime::http::server::{HttpError, Params, bad_request};
use callring_runtime::quality::Tenths;
use serde::{Deserialize, Serialize};

use super::entry::{Entry, now_us};
use super::time_span;

/// The maximum number of calls in one response.
pub(super) const CALLS_MAX: usize = 100;

/// Selects ended calls and rejected requests. A match meets every criterion that is set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct CallSearch {
    /// The call ended at this time or later.
    pub(crate) since_us: Option<u64>,
    /// The call started before this time.
    pub(crate) until_us: Option<u64>,
    /// A [`callring_proto::io::NumberSearch`] for the caller, the callee or the last target.
    pub(crate) number: Option<String>,
    /// A part of the From URI.
    pub(crate) from: Option<String>,
    /// A part of the To URI.
    pub(crate) to: Option<String>,
    pub(crate) call_id: Option<String>,
    pub(crate) peer: Option<String>,
    pub(crate) reason: Option<Reason>,
    pub(crate) mos_below: Option<Tenths>,
    pub(crate) failures_only: bool,
    /// The last call of the previous page.
    pub(crate) before: Option<Cursor>,
    pub(crate) limit: usize,
}

/// The place of an ended call in the order that all members share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Cursor {
    pub(super) ended_us: i64,
    /// The ring position, which SQLite orders as a signed number.
    pub(super) position: i64,
}

impl Cursor {
    pub(super) const fn of(end: &Entry) -> Self {
        Self {
            ended_us: end.at_us.cast_signed(),
            position: end.key.position.cast_signed(),
        }
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:016x}", self.ended_us, self.position)
    }
}

impl FromStr for Cursor {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let cursor = text.split_once('.').and_then(|(time, position)| {
            Some(Self {
                ended_us: time.parse().ok()?,
                position: u64::from_str_radix(position, 16).ok()?.cast_signed(),
            })
        });
        cursor.ok_or("expected the value `next` of the previous page")
    }
}

fn parse_reason(code: &str) -> Result<Reason, &'static str> {
    let reason = Reason::ALL.iter().find(|reason| reason.code() == code);
    reason
        .copied()
        .ok_or("expected a reason code, such as no_route")
}

fn parse_mos(text: &str) -> Result<Tenths, &'static str> {
    let mos = text.parse().ok().filter(|mos| (1.0..=5.0).contains(mos));
    mos.map(|mos: f64| mos.into())
        .ok_or("expected a number from 1 to 5")
}

/// Takes a parameter. An empty one counts as absent, as in a form.
fn take_text(params: &mut Params, name: &'static str) -> Option<String> {
    params.take(name).filter(|text| !text.is_empty())
}

fn take_parsed<T>(
    params: &mut Params,
    name: &'static str,
    parse: impl Fn(&str) -> Result<T, &'static str>,
) -> Result<Option<T>, HttpError> {
    let parsed = take_text(params, name).map(|text| parse(&text)).transpose();
    parsed.map_err(|expected| bad_request(format!("{name}: {expected}")))
}

impl CallSearch {
    /// Takes `from`, `to`, `call_id` and `limit`.
    pub(super) fn take_parties(params: &mut Params) -> Result<Self, HttpError> {
        Ok(Self {
            from: take_text(params, "from"),
            to: take_text(params, "to"),
            call_id: take_text(params, "call_id"),
            limit: params.limit(CALLS_MAX)?,
            ..Self::default()
        })
    }

    /// Takes all parameters of a search.
    pub(super) fn take(params: &mut Params) -> Result<Self, HttpError> {
        let now_us = now_us();
        let mut span = |name, since_us| {
            take_parsed(params, name, |text| {
                time_span::parse(text, now_us, since_us)
            })
        };
        let (at, since) = (span("at", None)?, span("since", None)?);
        let until = span("until", since.as_ref().map(|since| since.start))?;
        if at.is_some() && (since.is_some() || until.is_some()) {
            return Err(bad_request("give either at, or since and until"));
        }

        let since_us = since.or(at.clone()).map(|span| span.start);
        let until_us = until.or(at).map(|span| span.end);
        if since_us
            .zip(until_us)
            .is_some_and(|(since, until)| since >= until)
        {
            return Err(bad_request("since must be earlier than until"));
        }

        Ok(Self {
            since_us,
            until_us,
            number: take_text(params, "number"),
            peer: take_text(params, "peer"),
            reason: take_parsed(params, "reason", parse_reason)?,
            mos_below: take_parsed(params, "mos_below", parse_mos)?,
            before: take_parsed(params, "before", str::parse)?,
            ..Self::take_parties(params)?
        })
    }

    /// Returns whether it has a criterion other than `from`, `to` and `call_id`.
    pub(super) fn has_more_than_parties(&self) -> bool {
        let parties = Self {
            from: self.from.clone(),
            to: self.to.clone(),
            call_id: self.call_id.clone(),
            limit: self.limit,
            ..Self::default()
        };
        *self != parties
    }

    /// Returns whether rejected requests other than INVITE are left out. They would hide the calls
    /// of a time range, so they are found only by their parties or their reason.
    pub(super) fn invites_only(&self) -> bool {
        let parties = [&self.number, &self.from, &self.to, &self.call_id];
        parties.into_iter().all(Option::is_none) && self.reason.is_none() && !self.failures_only
    }
}
