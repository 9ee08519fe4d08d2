//! Tests of the hash chains of batches (`wire/chain.rs`).

use std::collections::HashSet;
use std::time::Duration;

use crate::wire::batch::{self, Builder, Header, Kind, MAX_SEQ, Push};
use crate::wire::chain::Verdict::{BadChain, New, OverRate, Stale};
use crate::wire::chain::{
    BURST_POINTS, Chains, EPOCH_TIMEOUT, MAX_CHAINS, MAX_EPOCHS, MAX_HEADS, MAX_RANGES,
    OutgoingChains, POINTS_PER_SECOND, Verdict,
};
use crate::wire::verify;
use iroh::{PublicKey, SecretKey};

const NONE: [u8; 32] = [0; 32];
const START: Duration = Duration::from_secs(1_000);

fn key(number: u64) -> PublicKey {
    let mut secret = [0; 32];
    secret[..8].copy_from_slice(&number.to_be_bytes());
    SecretKey::from_bytes(&secret).public()
}

/// A batch as the chain sees it. Its hash is the hash of its name.
#[derive(Clone)]
struct Sent {
    header: Header,
    count: u64,
    hash: [u8; 32],
}

impl Sent {
    fn events(name: &str, first: u64, last: u64, previous: [u8; 32]) -> Self {
        Self {
            header: Header {
                signer: key(1),
                publisher: key(1),
                epoch: 1,
                first,
                started: 100,
                previous,
                kind: Kind::Events,
            },
            count: last - first + 1,
            hash: batch::hash(name.as_bytes()),
        }
    }

    fn head(name: &str, seq: u64) -> Self {
        let mut head = Self::events(name, seq, seq, NONE);
        head.header.kind = Kind::Head;
        head.count = 0;
        head
    }

    fn by(mut self, signer: u64, publisher: u64) -> Self {
        (self.header.signer, self.header.publisher) = (key(signer), key(publisher));
        self
    }

    fn epoch(mut self, epoch: u64, started: u64) -> Self {
        (self.header.epoch, self.header.started) = (epoch, started);
        self
    }
}

fn at(chains: &mut Chains, sent: &Sent, now: Duration) -> Verdict {
    chains.check(&sent.header, sent.count, sent.hash, now)
}

fn check(chains: &mut Chains, sent: &Sent) -> Verdict {
    at(chains, sent, START)
}

/// Returns a valid chain of batches with ten events each.
fn valid_chain(batches: u64) -> Vec<Sent> {
    let mut previous = NONE;
    let next = |number: u64| {
        let first = number * 10 + 1;
        let sent = Sent::events(&format!("batch {number}"), first, first + 9, previous);
        previous = sent.hash;
        sent
    };
    (0..batches).map(next).collect()
}

#[test]
fn a_duplicate_is_stale_in_any_order() {
    let sent = valid_chain(6);
    for order in [[0, 1, 2, 3, 4, 5], [5, 4, 3, 2, 1, 0], [3, 0, 5, 1, 4, 2]] {
        let mut chains = Chains::default();
        for index in order {
            assert_eq!(check(&mut chains, &sent[index]), New, "{order:?}");
            assert_eq!(check(&mut chains, &sent[index]), Stale);
        }
        for again in &sent {
            assert_eq!(check(&mut chains, again), Stale);
        }
    }
}

#[test]
fn old_duplicates_are_still_detected() {
    let mut chains = Chains::default();
    let sent = valid_chain(2_000);
    for one in &sent {
        assert_eq!(check(&mut chains, one), New);
    }
    assert_eq!(check(&mut chains, &sent[0]), Stale);
    // The same events in a different batch, as a restarted signer would send them, are not new either.
    assert_eq!(
        check(&mut chains, &Sent::events("other", 95, 12_000, NONE)),
        Stale
    );
    // One new event is enough.
    let more = Sent::events("more", 19_995, 20_001, NONE);
    assert_eq!(check(&mut chains, &more), New);
}

#[test]
fn a_gap_is_allowed_and_can_be_filled_later() {
    let mut chains = Chains::default();
    let sent = valid_chain(4);
    for index in [0, 3, 1, 2] {
        assert_eq!(check(&mut chains, &sent[index]), New);
    }
}

#[test]
fn conflicting_batches_are_detected_by_adjacent_ones() {
    let sent = valid_chain(3);
    let other = Sent::events("other", 11, 20, sent[0].hash);
    let mut chains = Chains::default();
    assert_eq!(check(&mut chains, &sent[0]), New);
    assert_eq!(check(&mut chains, &other), New);
    assert_eq!(check(&mut chains, &sent[1]), Stale);
    assert_eq!(
        check(&mut chains, &sent[2]),
        BadChain,
        "it carries the hash of the other batch"
    );

    let mut backwards = Chains::default();
    assert_eq!(check(&mut backwards, &sent[2]), New);
    assert_eq!(
        check(&mut backwards, &other),
        BadChain,
        "the next batch carries another hash"
    );
    assert_eq!(check(&mut backwards, &sent[1]), New);
}

#[test]
fn a_batch_without_a_previous_hash_contradicts_its_predecessor() {
    let mut chains = Chains::default();
    assert_eq!(check(&mut chains, &valid_chain(1)[0]), New);
    assert_eq!(
        check(&mut chains, &Sent::events("rootless", 11, 20, NONE)),
        BadChain
    );
}

#[test]
fn a_refused_batch_leaves_no_trace() {
    let sent = valid_chain(2);
    let mut chains = Chains::default();
    check(&mut chains, &sent[0]);
    assert_eq!(
        check(&mut chains, &Sent::events("bad", 11, 20, NONE)),
        BadChain
    );
    assert_eq!(check(&mut chains, &sent[1]), New);
}

#[test]
fn a_restarted_chain_is_not_compared_with_the_old_one() {
    let mut chains = Chains::default();
    assert_eq!(check(&mut chains, &valid_chain(1)[0]), New);
    for started in [101, 99] {
        let first = 10 * started;
        let before = Sent::events(&format!("before {started}"), first - 10, first - 1, NONE);
        assert_eq!(check(&mut chains, &before), New);
        let restarted = Sent::events("anew", first, first + 9, NONE).epoch(1, started);
        assert_eq!(check(&mut chains, &restarted), New, "started {started}");
    }
}

#[test]
fn each_signer_and_publisher_has_its_own_chain() {
    let mut chains = Chains::default();
    let one = &valid_chain(1)[0];
    for (signer, publisher) in [(1, 1), (2, 1), (2, 2), (1, 2)] {
        assert_eq!(check(&mut chains, &one.clone().by(signer, publisher)), New);
        assert_eq!(
            check(&mut chains, &one.clone().by(signer, publisher)),
            Stale
        );
    }
}

#[test]
fn replays_of_a_finished_epoch_are_stale() {
    let mut chains = Chains::default();
    assert_eq!(
        check(&mut chains, &valid_chain(1)[0].clone().epoch(2, 200)),
        New
    );
    assert_eq!(
        check(&mut chains, &valid_chain(1)[0].clone().epoch(1, 100)),
        Stale
    );
    assert_eq!(
        check(&mut chains, &Sent::head("head", 10).epoch(1, 100)),
        Stale
    );
    // An epoch with the same start time is accepted.
    assert_eq!(
        check(&mut chains, &valid_chain(1)[0].clone().epoch(3, 200)),
        New
    );
}

#[test]
fn a_known_epoch_continues_after_the_next_has_begun() {
    let mut chains = Chains::default();
    let old = valid_chain(2);
    assert_eq!(check(&mut chains, &old[0]), New);
    assert_eq!(
        check(&mut chains, &valid_chain(1)[0].clone().epoch(2, 200)),
        New
    );
    assert_eq!(check(&mut chains, &old[1]), New);
    assert_eq!(check(&mut chains, &old[1]), Stale);
}

#[test]
fn a_clock_that_went_back_a_day_blocks_a_publisher_for_only_a_minute() {
    let day = 86_400_000;
    let mut chains = Chains::default();
    assert_eq!(
        check(&mut chains, &valid_chain(1)[0].clone().epoch(1, 2 * day)),
        New
    );
    let back = valid_chain(3)
        .into_iter()
        .map(|one| one.epoch(2, day))
        .collect::<Vec<_>>();
    let nearly = START + EPOCH_TIMEOUT - Duration::from_millis(1);
    assert_eq!(at(&mut chains, &back[0], nearly), Stale);
    assert_eq!(at(&mut chains, &back[1], START + EPOCH_TIMEOUT), New);
    // The batch that was rejected earlier was not recorded, so it is new now.
    assert_eq!(at(&mut chains, &back[0], START + EPOCH_TIMEOUT), New);
    assert_eq!(at(&mut chains, &back[2], START + EPOCH_TIMEOUT), New);
    // A replay of the old epoch does not restore the old state.
    assert_eq!(
        at(
            &mut chains,
            &valid_chain(1)[0].clone().epoch(1, 2 * day),
            START + EPOCH_TIMEOUT
        ),
        Stale
    );
}

#[test]
fn an_active_epoch_keeps_older_ones_stale() {
    let mut chains = Chains::default();
    let mut now = START;
    for beat in 0..20 {
        let head = Sent::head(&format!("beat {beat}"), 5).epoch(2, 200);
        assert_eq!(at(&mut chains, &head, now), New);
        assert_eq!(at(&mut chains, &valid_chain(1)[0], now), Stale, "a replay");
        now += EPOCH_TIMEOUT / 2;
    }
}

#[test]
fn lower_and_repeated_heads_are_stale() {
    let mut chains = Chains::default();
    let mut beat = |name: &str, seq| check(&mut chains, &Sent::head(name, seq));
    assert_eq!(beat("first", 0), New);
    assert_eq!(beat("first", 0), Stale);
    assert_eq!(beat("second", 0), New);
    assert_eq!(beat("third", 7), New);
    assert_eq!(beat("fourth", 7), New);
    for (name, seq) in [("first", 0), ("third", 7), ("late", 6)] {
        assert_eq!(beat(name, seq), Stale);
    }
    for number in 0..MAX_HEADS - 1 {
        assert_eq!(beat(&format!("beat {number}"), 7), New);
    }
    assert_eq!(beat("fourth", 7), Stale);
}

#[test]
fn a_head_does_not_mark_events_as_received() {
    let mut chains = Chains::default();
    assert_eq!(check(&mut chains, &Sent::head("head", 20)), New);
    for sent in valid_chain(2) {
        assert_eq!(check(&mut chains, &sent), New);
    }
}

#[test]
fn a_publisher_above_the_rate_limit_is_refused_until_it_has_waited() {
    let mut chains = Chains::default();
    let mut seq = 1;
    let mut send = |now| {
        let sent = Sent::events(&format!("{seq}"), seq, seq + 991, NONE);
        let verdict = at(&mut chains, &sent, now);
        seq += 2_000;
        verdict
    };
    let affordable = (BURST_POINTS / 1_000.0) as usize;
    for _ in 0..affordable {
        assert_eq!(send(START), New);
    }
    assert_eq!(send(START), OverRate);
    let later = START + Duration::from_millis(250);
    for _ in 0..(POINTS_PER_SECOND / 4_000.0) as usize {
        assert_eq!(send(later), New);
    }
    assert_eq!(send(later), OverRate);
    assert_eq!(
        send(START),
        OverRate,
        "a clock that goes back gives nothing"
    );
    assert_eq!(
        send(later),
        OverRate,
        "nor does it when the clock advances again"
    );
    let much_later = START + Duration::from_secs(3_600);
    for _ in 0..affordable {
        assert_eq!(send(much_later), New);
    }
    assert_eq!(send(much_later), OverRate, "saved points are capped");
    let other = Sent::events("other", 1, 1, NONE).by(2, 2);
    assert_eq!(
        at(&mut chains, &other, much_later),
        New,
        "each publisher has its own rate limit"
    );
}

#[test]
fn a_rate_limited_batch_is_new_when_it_is_resent() {
    let mut chains = Chains::default();
    let burst = Sent::events("burst", 1, BURST_POINTS as u64 - 8, NONE);
    let more = Sent::events(
        "more",
        BURST_POINTS as u64 - 7,
        BURST_POINTS as u64,
        burst.hash,
    );
    assert_eq!(check(&mut chains, &burst), New);
    assert_eq!(check(&mut chains, &more), OverRate);
    assert_eq!(at(&mut chains, &more, START + Duration::from_secs(1)), New);
}

#[test]
fn replayed_batches_do_not_use_up_a_publishers_rate() {
    let mut chains = Chains::default();
    let sent = valid_chain(2);
    assert_eq!(check(&mut chains, &sent[0]), New);
    for _ in 0..BURST_POINTS as usize / 10 {
        assert_eq!(check(&mut chains, &sent[0]), Stale);
    }
    assert_eq!(check(&mut chains, &sent[1]), New);
}

#[test]
fn chains_are_bounded_and_the_longest_silent_is_evicted_first() {
    let mut chains = Chains::default();
    let one = &valid_chain(1)[0];
    let many = MAX_CHAINS as u64 + 50;
    for number in 1..=many {
        let now = START + Duration::from_millis(number);
        assert_eq!(at(&mut chains, &one.clone().by(number, number), now), New);
        assert!(chains.chains() <= MAX_CHAINS);
    }
    assert_eq!(chains.chains(), MAX_CHAINS);
    let now = START + Duration::from_secs(10);
    assert_eq!(at(&mut chains, &one.clone().by(many, many), now), Stale);
    assert_eq!(
        at(&mut chains, &one.clone().by(1, 1), now),
        New,
        "it was evicted"
    );
}

#[test]
fn a_new_epoch_does_not_evict_its_own_publisher() {
    let mut chains = Chains::default();
    let one = &valid_chain(1)[0];
    for number in 1..=MAX_CHAINS as u64 {
        let (now, other) = (START + Duration::from_millis(number), one.clone());
        assert_eq!(at(&mut chains, &other.by(number, number), now), New);
    }
    let now = START + Duration::from_secs(10);
    assert_eq!(at(&mut chains, &one.clone().epoch(2, 100), now), New);
    assert_eq!(chains.chains(), MAX_CHAINS);
    assert_eq!(at(&mut chains, one, now), Stale);
}

#[test]
fn a_publisher_with_many_epochs_evicts_only_its_own() {
    let mut chains = Chains::default();
    let one = &valid_chain(1)[0];
    assert_eq!(check(&mut chains, &one.clone().by(2, 2)), New);
    for epoch in 1..3 * MAX_CHAINS as u64 {
        let now = START + Duration::from_millis(epoch);
        assert_eq!(at(&mut chains, &one.clone().epoch(epoch, epoch), now), New);
        assert!(chains.chains() <= MAX_EPOCHS + 1);
    }
    assert_eq!(check(&mut chains, &one.clone().by(2, 2)), Stale);
}

#[test]
fn a_publisher_with_many_gaps_evicts_its_oldest_ranges() {
    let mut chains = Chains::default();
    let of = |number: u64| Sent::events(&format!("{number}"), 2 * number, 2 * number, NONE);
    let last = 3 * MAX_RANGES as u64;
    for number in 1..=last {
        assert_eq!(check(&mut chains, &of(number)), New);
    }
    assert_eq!(check(&mut chains, &of(last - MAX_RANGES as u64 + 1)), Stale);
    assert_eq!(
        check(&mut chains, &of(last - MAX_RANGES as u64)),
        New,
        "it was evicted"
    );
}

#[test]
fn the_largest_sequence_numbers_do_not_overflow() {
    let mut chains = Chains::default();
    for first in [u64::MAX, MAX_SEQ, 1] {
        let mut sent = Sent::events(&format!("{first}"), first, first, NONE);
        sent.count = u64::MAX - BURST_POINTS as u64;
        assert_eq!(check(&mut chains, &sent), OverRate);
        sent.count = 10;
        assert_eq!(check(&mut chains, &sent), New);
        assert_eq!(check(&mut chains, &sent), Stale);
    }
}

/// A receiver accepts every batch and every head that a sender builds.
#[test]
fn sent_batches_and_heads_form_valid_chains() {
    let secret = SecretKey::from_bytes(&[1; 32]);
    let (mut out, mut chains) = (OutgoingChains::default(), Chains::default());
    let (publisher, epoch) = (secret.public(), 5);
    let mut seen = HashSet::new();
    let mut verdict = |bytes: &[u8]| {
        assert!(
            seen.insert(batch::hash(bytes)),
            "iroh-gossip would send it once"
        );
        let opened = verify::open("t", bytes).unwrap();
        let hash = batch::hash(bytes);
        chains.check(&opened.header, opened.items.len() as u64, hash, START)
    };
    for seq in 1..50 {
        let started = out.started(&publisher, epoch, || 1_000 + seq);
        assert_eq!(started, 1_001, "the start time is set once per chain");
        let mut builder = Builder::new("t", publisher, epoch, started, seq, 4_000).unwrap();
        assert_eq!(builder.push(b"goes by reference"), Push::Added);
        let bytes = builder.finish(&secret, out.previous(&publisher, epoch));
        out.record_sent(&publisher, epoch, &bytes);
        assert_eq!(verdict(&bytes), New);
        for _ in 0..seq % 3 {
            let previous = out.previous_of_head(&publisher, epoch);
            let head = batch::head("t", &secret, publisher, epoch, started, seq, previous).unwrap();
            out.record_head_sent(&publisher, epoch, &head);
            assert_eq!(verdict(&head), New);
        }
    }
}

#[test]
fn an_evicted_chain_restarts_with_a_later_time_whatever_the_clock() {
    let mut out = OutgoingChains::default();
    let first = out.started(&key(1), 1, || 5_000);
    out.record_sent(&key(1), 1, b"batch");
    assert_eq!(out.previous(&key(1), 1), batch::hash(b"batch"));
    let mut last = first;
    for epoch in 2..=MAX_CHAINS as u64 + 1 {
        let started = out.started(&key(1), epoch, || 1_000);
        assert!(started > last);
        last = started;
    }
    assert_eq!(out.previous(&key(1), 1), NONE, "forgotten");
    assert!(out.started(&key(1), 1, || 1_000) > last);
}

/// Six programs with one key publish in turn, and a hub signs for them. A late joiner receives the last of them first.
#[test]
fn alternating_epochs_of_one_publisher_are_accepted_but_their_replays_are_not() {
    let secret = SecretKey::from_bytes(&[1; 32]);
    let publisher = secret.public();
    let (mut out, mut early, mut late) = (
        OutgoingChains::default(),
        Chains::default(),
        Chains::default(),
    );
    let mut recorded = Vec::new();
    for turn in 0..20 {
        for epoch in 1..7 {
            let (seq, started) = (turn + 1, out.started(&publisher, epoch, || 1_000));
            let mut builder = Builder::new("t", publisher, epoch, started, seq, 4_000).unwrap();
            assert_eq!(builder.push(b"goes by reference"), Push::Added);
            let bytes = builder.finish(&secret, out.previous(&publisher, epoch));
            out.record_sent(&publisher, epoch, &bytes);
            let opened = verify::open("t", &bytes).unwrap();
            let verdict =
                |chains: &mut Chains| chains.check(&opened.header, 1, batch::hash(&bytes), START);
            assert_eq!(verdict(&mut early), New);
            if turn > 9 || epoch == 6 {
                assert_eq!(verdict(&mut late), New);
            } else {
                recorded.push(bytes);
            }
        }
    }
    for bytes in recorded {
        let opened = verify::open("t", &bytes).unwrap();
        if opened.header.epoch < 3 {
            let verdict = late.check(&opened.header, 1, batch::hash(&bytes), START);
            assert_eq!(verdict, Stale, "a replay of an evicted epoch");
        }
    }
}
