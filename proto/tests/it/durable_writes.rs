//! Messages under `ack = disk` (PROTOCOL.md rule 31h).

use callring_proto::app::Method;
use callring_testkit::{B2buaFixture, CALLEE, MS, OFFER};

/// Completes the write that the call waits for, and returns what is sent after it.
fn write(fixture: &mut B2buaFixture) -> String {
    let now = fixture.world.now;
    let shard = &mut fixture.world.shards_mut(0)[0];
    assert_eq!(shard.begin_durable_write(now).map(|all| all.len()), Some(1));
    shard.end_durable_write(now);
    fixture.drain();
    fixture.advance(MS)
}

#[test]
fn provisional_response_waits_for_the_write_of_its_change() {
    let mut fixture = B2buaFixture::new();
    fixture.dial("", OFFER);
    let now = fixture.world.now;
    let shard = &mut fixture.world.shards_mut(0)[0];
    shard.store_all();
    shard.wait_for_store(true, now);
    assert_eq!(fixture.reply(CALLEE, &Method::Invite, 180, ""), "");
    assert_eq!(write(&mut fixture), "180 INVITE to caller");
}
