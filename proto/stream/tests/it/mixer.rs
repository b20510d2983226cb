//! Each participant of a room receives the others, soon and whatever their networks do.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use callring_stream::g711::{from_alaw, from_ulaw, to_ulaw};
use callring_stream::{Audience, Mixer, Route};

pub(super) fn address(id: u64) -> SocketAddr {
    ([10, 0, 0, 5], 30_000 + id as u16).into()
}

pub(super) fn route(id: u64) -> Route {
    Route {
        sources: [Some(address(id)), None],
        event_payload_type: 96,
        ..Route::default()
    }
}

pub(super) fn room(size: u64) -> Mixer {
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

/// Mixes a slot, and returns each channel's level in thousands. The recording is channel 0.
fn mix(mixer: &mut Mixer, slot: u64) -> BTreeMap<u64, i16> {
    let (mut levels, round) = (BTreeMap::new(), |level: i16| (level / 500 + 1) / 2);
    let recorded = mixer.mix(slot, |id, to, packet| {
        assert_eq!(to, address(id));
        let decode = if packet[1] & 127 == 8 {
            from_alaw
        } else {
            from_ulaw
        };
        levels.insert(id, round(decode(packet[171])));
    });
    levels.insert(0, round(from_ulaw(recorded[0])));
    levels
}

/// Lets channels 1 to 3 send the levels 1, 2 and 4 for one slot.
fn talk(mixer: &mut Mixer, slot: u64) -> Vec<i16> {
    for id in 1..=3 {
        mixer.on_packet(id, address(id), &packet(0, slot, 500 << id));
    }
    let levels = mix(mixer, slot);
    (0..=3)
        .map(|id| levels.get(&id).map_or(-1, |level| *level))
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
fn loud_room_and_prompts_are_limited() {
    let mut mixer = room(250);
    for slot in 0..3 {
        (1..=250).for_each(|id| _ = mixer.on_packet(id, address(id), &packet(0, slot, 30_000)));
        assert!(
            mix(&mut mixer, slot)
                .values()
                .all(|level| slot == 0 || *level >= 30)
        );
    }
    let mut mixer = room(1);
    assert!(
        mixer.play(&[1_000; 160]) && mixer.play(&[2_000; 160]) && !mixer.play(&vec![0; 4_800_000])
    );
    mixer.play_tone(&[4_000; 160]);
    assert_eq!([0, 1, 2].map(|slot| mix(&mut mixer, slot)[&1]), [5, 2, 0]);
}

#[test]
fn coach_reaches_two_channels_but_never_itself() {
    for (audience, expected) in [
        (Audience::Two(2, 1), [3, 6, 5, 3]),
        (Audience::Two(2, 2), [3, 2, 5, 3]),
        (Audience::Two(2, 3), [3, 2, 5, 3]),
    ] {
        let mut mixer = room(3);
        mixer.set_channel(3, &route(3), audience);
        talk(&mut mixer, 0);
        assert_eq!(talk(&mut mixer, 1), expected);
    }
}

#[test]
fn private_prompts_and_tones_reach_only_their_audience() {
    let mut mixer = room(3);
    assert!(mixer.play_to(Audience::Two(1, 2), &[1_000; 160]));
    assert!(mixer.play_to(Audience::Two(2, 1), &[2_000; 160]));
    assert!(mixer.play_to(Audience::Nobody, &[9_000; 160]));
    assert!(!mixer.play(&vec![0; 4_800_000 - 319]));
    mixer.play_tone_to(Audience::One(2), &[4_000; 160]);
    mixer.play_tone_to(Audience::One(2), &[4_000; 160]);

    let levels = [0, 1, 2].map(|slot| Vec::from_iter(mix(&mut mixer, slot).into_values()));
    assert_eq!(levels, [[0, 1, 5, 0], [0, 2, 2, 0], [0; 4]]);
}

#[test]
fn ringback_replaces_the_packets_and_loops() {
    let mut mixer = room(3);
    mixer.set_channel(
        3,
        &Route {
            muted: [false, true],
            ..route(3)
        },
        Audience::One(2),
    );
    mixer.set_ringback(3, true);

    for slot in 0..400 {
        mixer.set_ringback(3, slot < 260);
        mixer.on_packet(3, address(3), &packet(0, slot, 20_000));
        let recorded = mixer.mix(slot, |id, _, packet| {
            let peak = packet[12..].iter().map(|byte| from_ulaw(*byte)).max();
            let is_ringing = id == 2 && slot % 250 < 50 && slot < 260;
            assert_eq!(peak.unwrap() / 5_000, i16::from(is_ringing), "{slot}");
        });
        assert_eq!(recorded, [0xff; 160]);
    }
}

#[test]
fn digits_are_events_in_the_sequence_of_the_audio() {
    let mut mixer = room(2);
    assert!(mixer.send_digit(1, '#') && mixer.send_digit(1, '5'));
    assert!(!mixer.send_digit(1, 'x') && !mixer.send_digit(9, '1'));

    let mut packets = Vec::new();
    for slot in 0..30 {
        mixer.mix(slot, |id, _, packet| match id {
            1 => packets.push(packet.to_vec()),
            _ => assert_eq!(packet.len(), 172),
        });
    }

    assert_eq!(packets.len(), 34);
    for (packet, sequence) in packets.iter().zip(1..) {
        assert_eq!((packet[3], &packet[8..12]), (sequence, &packets[0][8..12]));
    }
    for (packets, (code, start)) in packets.chunks(17).zip([(11, 0_u32), (5, 2_400)]) {
        for (packet, count) in packets[..10].iter().zip(1_u16..) {
            let [high, low] = (160 * count.min(8)).to_be_bytes();
            assert_eq!(packet[1], if count == 1 { 128 + 96 } else { 96 });
            assert_eq!(packet[4..8], start.to_be_bytes());
            assert_eq!(
                packet[12..],
                [code, if count < 8 { 10 } else { 138 }, high, low]
            );
        }
        assert!(packets[10..].iter().all(|packet| packet.len() == 172));
    }
}

#[test]
fn digits_are_bounded_and_do_not_outlast_a_hold() {
    let mut mixer = room(1);
    assert_eq!((0..100).filter(|_| mixer.send_digit(1, '1')).count(), 64);

    mixer.set_channel(
        1,
        &Route {
            is_paused: true,
            ..route(1)
        },
        Audience::Room,
    );
    assert!(!mixer.send_digit(1, '1'));
    mixer.set_channel(1, &route(1), Audience::Room);
    mixer.mix(0, |_, _, packet| assert_eq!(packet.len(), 172));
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
                &packet(0, slot, if slot == 400 { 20_000 } else { 9_000 }),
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
    // A stall costs its own length less what is concealed, and no delay remains.
    let stall = |length: u64| {
        move |slot| {
            if slot < 50 {
                0
            } else {
                (50 + length).saturating_sub(slot)
            }
        }
    };
    assert_eq!(transmit(stall(8)), (5, 1));
    assert!(matches!(transmit(stall(100)), (..=104, 1)));
    // Reordering is learnt once.
    assert!(matches!(
        transmit(|slot| 3 * u64::from(slot % 5 == 4)),
        (..=5, 3..=4)
    ));
    // The sender's clock is slow.
    assert!(matches!(transmit(|slot| slot / 100), (..=4, 4..=5)));
}
