//! Each participant of a room receives the others, soon and whatever their networks do.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use callring_stream::g711::{from_alaw, from_ulaw, to_ulaw};
use callring_stream::{Audience, Mixer, Route};

fn address(id: u64) -> SocketAddr {
    ([10, 0, 0, 5], 30_000 + id as u16).into()
}

fn route(id: u64) -> Route {
    Route {
        sources: [Some(address(id)), None],
        event_payload_type: 96,
        ..Route::default()
    }
}

fn room(size: u64) -> Mixer {
    let mut mixer = Mixer::default();
    (1..=size).for_each(|id| mixer.set_channel(id, &route(id), Audience::Room));
    mixer
}

fn packet(payload_type: u8, slot: u64, level: i16) -> Vec<u8> {
    // The timestamps wrap during each test.
    let timestamp = (slot as u32 * 160).wrapping_sub(800).to_be_bytes();
    [
        &[0x80, payload_type, 0, slot as u8][..],
        &timestamp,
        &[7; 4],
        &[to_ulaw(level); 160],
    ]
    .concat()
}

/// Mixes a slot, and returns each channel's level in hundreds. The recording is channel 0.
fn mix(mixer: &mut Mixer, slot: u64) -> BTreeMap<u64, i16> {
    let (mut levels, round) = (BTreeMap::new(), |level: i16| (level / 50 + 1) / 2);
    let recorded = mixer.mix(slot, |id, to, packet| {
        assert_eq!(to, address(id));
        let decode = if packet[1] & 127 == 8 {
            from_alaw
        } else {
            from_ulaw
        };
        levels.insert(id, round(decode(packet[12])));
    });
    levels.insert(0, round(from_ulaw(recorded[0])));
    levels
}

/// Lets channels 1 to 3 send the levels 1, 2 and 4 for one slot.
fn talk(mixer: &mut Mixer, slot: u64) -> Vec<i16> {
    for id in 1..=3 {
        mixer.on_packet(id, address(id), &packet(0, slot, 50 << id));
    }
    let levels = mix(mixer, slot);
    (0..=3)
        .map(|id| levels.get(&id).map_or(-1, |one| *one))
        .collect()
}

#[test]
fn each_receives_the_others_after_one_slot() {
    let mut mixer = room(3);
    mixer.set_channel(
        2,
        &Route {
            is_alaw: true,
            ..route(2)
        },
        Audience::Room,
    );
    assert_eq!(talk(&mut mixer, 0), [0; 4]);
    (1..200).for_each(|slot| assert_eq!(talk(&mut mixer, slot), [7, 6, 5, 3]));
}

#[test]
fn coach_reaches_only_its_target_even_when_that_changes() {
    let mut mixer = room(3);
    mixer.set_channel(3, &route(3), Audience::One(2));
    talk(&mut mixer, 0);
    assert_eq!(talk(&mut mixer, 1), [3, 2, 5, 3]);
    mixer.remove_channel(2);
    assert_eq!(talk(&mut mixer, 2), [1, 0, -1, 1]);
    // The buffered audio was meant for the target.
    mixer.set_channel(3, &route(3), Audience::Room);
    assert_eq!(talk(&mut mixer, 3), [1, 0, -1, 1]);
    assert_eq!(talk(&mut mixer, 4), [5, 4, -1, 1]);
}

#[test]
fn muted_and_held_participants_are_not_mixed() {
    for (changed, audience, expected) in [
        (route(3), Audience::Nobody, [3, 2, 1, 3]),
        (
            Route {
                muted: [true, false],
                ..route(3)
            },
            Audience::Room,
            [3, 2, 1, 3],
        ),
        (
            Route {
                muted: [false, true],
                ..route(3)
            },
            Audience::Room,
            [3, 2, 1, -1],
        ),
        (
            Route {
                is_paused: true,
                ..route(3)
            },
            Audience::Room,
            [3, 2, 1, -1],
        ),
    ] {
        let mut mixer = room(3);
        talk(&mut mixer, 0);
        mixer.set_channel(3, &changed, audience);
        (1..5).for_each(|slot| assert_eq!(talk(&mut mixer, slot), expected));
    }
}

#[test]
fn digits_unknown_sources_and_floods_do_not_reach_the_room() {
    let mut mixer = room(4);
    talk(&mut mixer, 0);
    for slot in 1..100 {
        assert!(!mixer.on_packet(4, address(9), &packet(0, slot, 9_000)));
        for count in 0..50 {
            mixer.on_packet(
                4,
                address(4),
                &packet(0, slot * count * 7, 0)[..count as usize * 3],
            );
        }
        mixer.on_packet(4, address(4), &packet(0, slot, 9_000));
        mixer.on_packet(4, address(4), &packet(96, slot, 9_000));
        assert_eq!(talk(&mut mixer, slot), [7, 6, 5, 3]);
    }
}

#[test]
fn loud_room_is_clipped_and_prompts_are_limited() {
    let mut mixer = room(250);
    for slot in 0..3 {
        (1..=250).for_each(|id| _ = mixer.on_packet(id, address(id), &packet(0, slot, 30_000)));
        assert!(
            mix(&mut mixer, slot)
                .values()
                .all(|level| slot == 0 || *level > 300)
        );
    }
    let mut mixer = room(1);
    assert!(mixer.play(&[100; 160]) && mixer.play(&[200; 160]) && !mixer.play(&vec![0; 4_800_000]));
    mixer.play_tone(&[400; 160]);
    assert_eq!([0, 1, 2].map(|slot| mix(&mut mixer, slot)[&1]), [5, 2, 0]);
}

/// Sends a packet per slot, each `lateness` slots late. Returns the slots in which audio is
/// missing, and the delay of the last packet.
fn transmit(lateness: impl Fn(u64) -> u64) -> (usize, u64) {
    let (mut mixer, mut levels) = (room(2), Vec::new());
    for now in 0..420 {
        for slot in (0..=now).filter(|slot| slot + lateness(*slot) == now) {
            mixer.on_packet(
                1,
                address(1),
                &packet(0, slot, if slot == 400 { 2_000 } else { 900 }),
            );
        }
        levels.push(mix(&mut mixer, now)[&2]);
    }
    let missing = levels[1..400].iter().filter(|level| **level == 0).count();
    (
        missing,
        levels.iter().position(|level| *level > 15).unwrap() as u64 - 400,
    )
}

#[test]
fn delay_follows_the_network() {
    assert_eq!(transmit(|slot| slot % 2), (0, 1));
    // A stall costs its own length, and no delay remains.
    let stall = |length: u64| {
        move |slot| {
            if slot < 50 {
                0
            } else {
                (50 + length).saturating_sub(slot)
            }
        }
    };
    assert_eq!(transmit(stall(8)), (7, 1));
    assert!(matches!(transmit(stall(100)), (..=104, 1)));
    // Reordering is learnt once.
    assert!(matches!(
        transmit(|slot| 3 * u64::from(slot % 5 == 4)),
        (..=5, 3..=4)
    ));
    // The sender's clock is slow.
    assert!(matches!(transmit(|slot| slot / 100), (..=4, 4..=5)));
}
