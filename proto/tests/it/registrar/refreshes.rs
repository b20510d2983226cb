//! Goal: a refresh costs no record (N10), and a phone that was started anew is listed once (F3.2).
//! Method: phones over UDP, in virtual time.

use callring_proto::cluster::policy::Replication;

use super::device::{Device, owner};
use crate::world::{MS, SECOND, World};

fn records(world: &mut World) -> u64 {
    (0..3)
        .map(|node| world.summary(node).batch_records.sum)
        .sum()
}

#[test]
fn a_refresh_costs_no_record_unless_the_holder_has_missed_the_owner() {
    let mut world = World::new(3, &Replication::default(), |_, _| {});
    let mut phone = Device::new("desk", 5070, 0);
    assert_eq!(phone.registers(&mut world), "200 REGISTER");
    world.pass(SECOND);
    let before = records(&mut world);
    for _ in 0..5 {
        world.pass(10 * SECOND);
        assert_eq!(phone.registers(&mut world), "200 REGISTER");
    }
    assert_eq!(records(&mut world), before);

    let owner = owner(&mut world);
    world.freeze(owner);
    world.pass(300 * MS);
    world.thaw(owner, (0, 1), |_| {});
    world.pass(10 * SECOND);
    let before = records(&mut world);
    assert_eq!(phone.registers(&mut world), "200 REGISTER");
    assert_eq!(records(&mut world), before + 2, "one for each holder");
}

#[test]
fn of_two_phones_of_one_name_the_older_stays_if_it_answers() {
    for (answers, left) in [(true, 2), (false, 1)] {
        let mut world = World::early(3);
        let [mut old, _] = [("old", 5070), ("new", 5071)].map(|(name, port)| {
            let mut phone = Device::new(name, port, 0);
            phone.fields = phone
                .fields
                .replace('\n', ";+sip.instance=\"<urn:uuid:1>\"\n");
            assert_eq!(phone.registers(&mut world), "200 REGISTER");
            phone
        });
        assert_eq!(world.pass(SECOND), "OPTIONS");
        if answers {
            old.answers(&mut world, 405);
        }
        world.pass(6 * SECOND);
        let owner = owner(&mut world);
        let (_, phones) = world.users(owner).remove(0);
        assert_eq!(phones.len(), left);
        assert!(phones.iter().any(|uri| uri.starts_with("sip:new")));
    }
}
