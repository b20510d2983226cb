//! Limits, as several shards keep them together.

use super::*;
use callring_base::peer::gather;

const START: Instant = Instant::START;

fn books(max_calls: Option<u32>, max_cps: Option<u32>) -> Books {
    Books::new(vec![PeerRules {
        name: "trunk".to_owned(),
        max_calls,
        max_cps,
        ..PeerRules::default()
    }])
}

#[test]
fn what_others_do_not_want_is_left_and_no_less_than_an_equal_share() {
    for (limit, rates, expected) in [
        (10, &[][..], (10, 1)),
        (10, &[2], (8, 1)),
        (10, &[9], (10, 2)),
        (10, &[20, 20], (10, 3)),
        (10, &[1, 50], (9, 2)),
        (1, &[1, 1], (1, 3)),
        (u32::MAX, &[u32::MAX], (u32::MAX, 2)),
    ] {
        assert_eq!(share(limit, rates), expected, "{limit} {rates:?}");
    }
}

/// Each shard hears what the others said a moment ago.
fn exchange(shards: &mut [Books], said: &mut [PeersNews], now: Instant) {
    for (books, said) in shards.iter_mut().zip(said.iter_mut()) {
        if let Some(news) = books.tell(now) {
            *said = news;
        }
    }
    for (at, books) in shards.iter_mut().enumerate() {
        let others = said.iter().enumerate().filter(|(other, _)| *other != at);
        books.on_news(&gather(others.map(|(_, news)| news)));
    }
}

/// Goal: a rate is one for all, whoever is asked. Method: each second so many calls come to each of
/// three, news half a second apart; what is let in during the last eight seconds of ten is counted.
#[test]
fn a_rate_is_shared_by_all_who_see_calls() {
    for (limit, offered, expected) in [
        (30, [60, 60, 60], 30),
        (30, [100, 0, 0], 30),
        (30, [5, 100, 0], 30),
        (30, [5, 5, 5], 15),
        (1, [20, 20, 20], 1),
        (2, [10, 0, 10], 2),
    ] {
        let mut shards = vec![books(None, Some(limit)); 3];
        let mut said = vec![PeersNews::new(); 3];
        let mut let_in = 0_u32;
        for ms in 0..10_000_u32 {
            let now = START + Duration::from_millis(ms.into());
            if ms % 500 == 0 {
                exchange(&mut shards, &mut said, now);
            }
            for (books, rate) in shards.iter_mut().zip(offered) {
                if rate == 0 || ms % (1_000 / rate) != 0 {
                    continue;
                }
                let room = books.room("trunk", 0, now).is_ok();
                books.wanted("trunk", room, now);
                let_in += u32::from(room && ms >= 2_000);
            }
        }
        let (least, most) = (expected * 8 * 9 / 10, expected * 8 + expected / 5 + 1);
        assert!(
            (least..=most).contains(&let_in),
            "{limit} {offered:?}: {let_in}"
        );
    }
}

#[test]
fn calls_of_the_others_count_until_they_say_otherwise() {
    let mut shards = vec![books(Some(3), None); 2];
    let mut said = vec![PeersNews::new(); 2];
    shards[0].begin("trunk", START);
    shards[0].begin("trunk", START);
    exchange(&mut shards, &mut said, START);
    assert_eq!(shards[1].room("trunk", 0, START), Ok(()));
    // Both ways of a call that comes back to its trunk.
    assert_eq!(shards[1].room("trunk", 1, START), Err(Full::Calls));
    assert_eq!(shards[1].room("another", 1, START), Ok(()));
    shards[1].begin("trunk", START);
    assert_eq!(shards[1].room("trunk", 0, START), Err(Full::Calls));
    shards[0].end("trunk", START);
    let later = START + TELL;
    exchange(&mut shards, &mut said, later);
    assert_eq!(shards[1].room("trunk", 0, later), Ok(()));
    // Who is gone says nothing any more.
    shards[1].begin("trunk", later);
    assert_eq!(shards[1].room("trunk", 0, later), Err(Full::Calls));
    shards[1].on_news(&PeersNews::new());
    assert_eq!(shards[1].room("trunk", 0, later), Ok(()));
}

#[test]
fn the_books_are_told_when_they_change_and_not_too_often() {
    let mut books = books(None, Some(9));
    assert_eq!(books.next_deadline(), None);
    books.wanted("trunk", true, START);
    books.begin("trunk", START);
    let told = books.tell(START).expect("news");
    assert_eq!(
        (told["trunk"].calls, &told["trunk"].rates[..]),
        (1, &[1][..])
    );
    books.end("trunk", START);
    assert_eq!(books.tell(START), None, "too soon");
    let next = books.next_deadline().expect("it is due");
    assert_eq!(next, START + TELL);
    assert_eq!(books.tell(next).expect("news")["trunk"].calls, 0);
    // The rate goes back to nothing, and then there is silence.
    let mut last = books.told.clone();
    let mut looks = 0;
    while let Some(at) = books.next_deadline() {
        looks += 1;
        assert!(looks < 10, "it never ends");
        last = books.tell(at).unwrap_or(last);
    }
    assert_eq!(last["trunk"].rates, [0; 0]);
}

/// Goal: who asks has the word, and an address that somebody hears is there.
#[test]
fn an_address_is_down_by_the_word_of_who_asks() {
    let [one, two]: [SocketAddr; 2] =
        ["192.0.2.1:5060", "192.0.2.2:5060"].map(|a| a.parse().unwrap());
    let said = |down: Option<&[SocketAddr]>| {
        let news = PeerNews {
            down: down.map(<[_]>::to_vec),
            ..PeerNews::default()
        };
        PeersNews::from([("trunk".to_owned(), news)])
    };
    let mut books = books(None, None);
    let mut hear = |parts: &[PeersNews]| {
        books.on_news(&gather(parts));
        [one, two].map(|address| books.is_down(address))
    };
    assert_eq!(hear(&[said(None), said(Some(&[one]))]), [true, false]);
    assert_eq!(hear(&[said(None)]), [true, false], "the last word holds");
    assert_eq!(
        hear(&[said(Some(&[one, two])), said(Some(&[two]))]),
        [false, true]
    );
    books.set_asks(0, true, START);
    books.on_news(&gather(&[said(Some(&[one]))]));
    assert!(
        books.is_down(two) && !books.is_down(one),
        "its own word counts"
    );
    books.set_down(0, two, false, START);
    assert!(!books.is_down(two));
    books.set_asks(0, false, START);
    assert!(books.is_down(one), "the other one's word counts again");
}
