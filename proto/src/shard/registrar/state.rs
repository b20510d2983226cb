//! The state of a user's name as others read it: the cluster room, which joins copies, and lists.
//! Changes nothing.

use bytes::Bytes;

use super::user_of;
use crate::io::{PhoneSummary, UserSummary};
use crate::shard::ground::Ground;
use callring_base::ids::CallId;
use callring_base::time::Instant;
use callring_cluster::names::{Aged, Kinds};
use callring_sip::registrar::Book;

/// What names of users say.
#[derive(Debug)]
pub(in crate::shard) struct Registrations;

fn read(state: Aged<'_>) -> Book {
    Book::read(state.state, state.age_ms).unwrap_or_default()
}

impl Kinds for Registrations {
    fn join(&self, _: u8, one: Aged<'_>, other: Aged<'_>) -> Bytes {
        read(one).join(read(other)).write()
    }
    fn has_all(&self, _: u8, one: Aged<'_>, other: Aged<'_>) -> bool {
        read(one).has_all(&read(other))
    }
    fn inherit(&self, _: u8, state: Aged<'_>) -> Bytes {
        let mut book = read(state);
        book.inherit();
        book.write()
    }
    fn lasts_ms(&self, _: u8, state: &[u8]) -> u32 {
        Book::lasts_ms(state)
    }
}

/// What a list of users says of one.
pub(in crate::shard) fn describe(
    ground: &Ground,
    key: CallId,
    now: Instant,
) -> Option<UserSummary> {
    let (record, _) = ground.cluster.record(key)?;
    let book = Book::read(&record.state, ground.cluster.state_age_ms(key, now))?;
    let user = user_of(&book).to_owned();
    if !ground.trust.has_user(&user) {
        return None; // not any more
    }
    let phones = book.phones().into_iter().map(|phone| PhoneSummary {
        is_there: phone.is_there && ground.reaches(&phone, None),
        uri: phone.uri,
        weight: phone.weight,
        expires_s: phone.expires_s,
        routes: phone.routes,
        member: phone.flow.ingress,
        transport: phone.flow.transport().uri_name().to_owned(),
        remote: phone.flow.remote,
        instance: phone.instance,
        reg_id: phone.reg_id,
        agent: phone.agent,
    });
    Some(UserSummary {
        key,
        user,
        owner: record.ballot.owner,
        replicas: record.members.to_vec(),
        epoch: record.ballot.epoch,
        version: record.version,
        phones: phones.collect(),
    })
}
