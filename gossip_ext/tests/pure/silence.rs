//! The silence of a hub link, and the packets of a knock.

use crate::wire::knock;
use crate::wire::silence::Silence;

/// Returns the check after the peer's last packet at which a link is silent, and the probes up to then. QUIC sends a
/// question before the check `asked_at`, and then before each further one.
fn noticed_at(asked_at: u64, is_awaited: bool) -> (u64, usize) {
    let mut silence = Silence::default();
    silence.check(1, 0, is_awaited);
    let mut probes = 0;
    for check in 1_u64.. {
        probes += usize::from(silence.check(1, (check + 1).saturating_sub(asked_at), is_awaited));
        if silence.duration().is_some() {
            return (check, probes);
        }
    }
    unreachable!()
}

#[test]
fn an_idle_link_is_silent_only_when_its_question_has_had_a_whole_check() {
    assert_eq!(noticed_at(5, false), (6, 0));
    assert_eq!(noticed_at(50, false), (51, 0));
}

#[test]
fn a_busy_link_and_an_awaited_one_are_silent_after_three_checks() {
    assert_eq!(noticed_at(1, false), (3, 0));
    assert_eq!(noticed_at(1, true), (3, 0));
    assert_eq!(noticed_at(5, true), (3, 1));
}

#[test]
fn a_packet_ends_the_silence_and_the_question() {
    let mut silence = Silence::default();
    (1..=5).for_each(|questions| _ = silence.check(0, questions, false));
    assert!(silence.duration().is_some());
    for _ in 0..10 {
        silence.check(1, 5, false);
        assert_eq!(silence.duration(), None);
    }
}

#[test]
fn only_a_version_negotiation_answers_a_knock() {
    let nonce = *b"12345678";
    let answer = [&[0xC5, 0, 0, 0, 0, 8][..], &nonce, &[0, 0, 0, 0, 1]].concat();
    assert_eq!(knock::answered_by(&answer), Some(nonce));
    assert_eq!(knock::answered_by(&knock::encode(nonce)), None);
    assert!((0..14).all(|length| knock::answered_by(&answer[..length]).is_none()));
}
