//! One-off RFC 3263 resolution of a SIP URI, outside a shard.

use std::io;

use callring_proto::base::rng;
use callring_proto::sip::Uri;
use callring_proto::sip::resolve::{ResolveError, Resolver, SupportedTransports, Targets};
use tokio::task::JoinSet;

use super::Dns;
use crate::util::Clock;

/// Resolves `uri` to its targets by driving the sans-IO resolver to completion.
///
/// # Errors
/// Only if the system's random number generator fails. A failed resolution is the inner `Err`.
pub async fn resolve_uri(
    dns: &Dns,
    uri: &Uri<'_>,
    transports: &SupportedTransports,
) -> io::Result<Result<Targets, ResolveError>> {
    let mut seed = rng::Seed::default();
    getrandom::fill(&mut seed).map_err(io::Error::other)?;
    let clock = Clock::start();
    let mut resolver = Resolver::new(rng::from_seed(seed));
    resolver.begin(uri, transports, clock.now());

    let mut queries = JoinSet::new();
    loop {
        if let Some((_, result)) = resolver.poll_end() {
            return Ok(result);
        }

        while let Some(query) = resolver.poll_question() {
            let dns = dns.clone();
            queries.spawn(async move {
                let reply = dns.query(&query).await;
                (query, reply)
            });
        }

        let deadline = resolver.poll_timeout().unwrap_or_else(|| clock.now());
        let response = async {
            match queries.join_next().await {
                Some(Ok(response)) => response,
                Some(Err(_)) | None => std::future::pending().await,
            }
        };
        match tokio::time::timeout_at(clock.wake_at(deadline), response).await {
            Ok((query, reply)) => resolver.on_reply(&query, reply, clock.now()),
            Err(_) => resolver.on_time(clock.now()),
        }
    }
}
