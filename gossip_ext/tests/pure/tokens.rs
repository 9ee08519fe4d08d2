//! Tests of relay tokens, claims and a hub's answers (`wire/token.rs`, `wire/claim.rs` and `wire/vouch.rs`).

use crate::wire::claim::{self, Claim, Instance};
use crate::wire::token::{prober, sponsor, vouch};
use crate::wire::vouch::{Answer, MAX_ENTRIES, Membership, Message, Node, Question, Vouched};
use iroh::SecretKey;

fn key(byte: u8) -> SecretKey {
    SecretKey::from_bytes(&[byte; 32])
}

#[test]
fn a_token_gives_its_sponsor_and_is_valid_only_for_its_guest() {
    let (owner, guest, stranger) = (key(1), key(2), key(3));
    let token = vouch(&owner, &guest.public());
    assert_eq!(sponsor(&token, &guest.public()), Some(owner.public()));
    assert_eq!(sponsor(&token, &stranger.public()), None);
    assert_eq!(sponsor(&token, &owner.public()), None);
}

#[test]
fn a_token_with_a_forged_sponsor_is_invalid() {
    let (owner, guest, stranger) = (key(1), key(2), key(3));
    let own = vouch(&stranger, &guest.public());
    let forged = own.replace(&stranger.public().to_string(), &owner.public().to_string());
    assert_eq!(sponsor(&forged, &guest.public()), None);
}

#[test]
fn a_malformed_token_has_no_sponsor() {
    let guest = key(2).public();
    let token = vouch(&key(1), &guest);
    let cases = [
        String::new(),
        "vouch1.".to_owned(),
        "vouch1..".to_owned(),
        token.replace("vouch1", "vouch2"),
        token[..token.len() - 1].to_owned(),
        token[..token.len() - 2].to_owned(),
        format!("{token}00"),
        token.replace('.', "\u{e4}"),
        format!("vouch1.{}.{}", guest, "\u{e4}".repeat(64)),
    ];
    for case in cases {
        assert_eq!(sponsor(&case, &guest), None, "{case:?}");
    }
}

#[test]
fn the_prober_key_is_deterministic_and_differs_from_its_owner() {
    assert_eq!(prober(&key(1)).public(), prober(&key(1)).public());
    assert_ne!(prober(&key(1)).public(), key(1).public());
    assert_ne!(prober(&key(1)).public(), prober(&key(2)).public());
}

fn full_claim() -> Claim {
    Claim {
        instance: Instance([7; 16]),
        hubs: vec![key(1).public(), key(2).public()],
        proof: Some([9; 32]),
        passes: vec![
            claim::pass(&key(3), &key(5).public()),
            claim::pass(&key(4), &key(5).public()),
        ],
    }
}

#[test]
fn a_claim_survives_encoding_and_later_fields() {
    let empty = Claim {
        hubs: vec![],
        proof: None,
        passes: vec![],
        ..full_claim()
    };
    for claim in [full_claim(), empty] {
        assert_eq!(Claim::decode(&claim.encode()).as_ref(), Some(&claim));
        assert_eq!(Claim::decode(&(claim.encode() + ".later")), Some(claim));
    }
}

#[test]
fn a_malformed_or_oversized_claim_is_none() {
    let token = full_claim().encode();
    let crowded = Claim {
        hubs: vec![key(1).public(); claim::MAX_HUBS + 1],
        ..full_claim()
    };
    for bad in [
        "",
        "claim1.",
        "claim1....",
        "claim1.é...",
        &token[..token.len() - 2],
        &crowded.encode(),
    ] {
        assert_eq!(Claim::decode(bad), None, "{bad}");
    }
}

#[test]
fn a_pass_is_valid_only_for_its_relay_and_its_hub() {
    let has_pass = |relay, hub| full_claim().has_pass(&key(relay).public(), &key(hub).public());
    assert!(has_pass(3, 5) && has_pass(4, 5));
    assert!(!has_pass(6, 5) && !has_pass(3, 6));
}

#[test]
fn messages_survive_encoding_and_damaged_ones_are_none() {
    let answers = vec![([1; 32], Answer::Member), ([2; 32], Answer::InviteExpired)];
    let questions = vec![([1; 32], None), ([2; 32], Some([3; 32]))];
    for message in [
        Message::Questions(questions),
        Message::Answers(answers.clone()),
        Message::Changes(answers),
    ] {
        let bytes = message.encode();
        assert_eq!(Message::decode(&bytes), Some(message));
        assert_eq!(Message::decode(&bytes[..bytes.len() - 1]), None);
    }
    let crowded = Message::Questions(vec![([1; 32], None); MAX_ENTRIES + 1]);
    assert_eq!(Message::decode(&crowded.encode()), None);
    assert_eq!(Message::decode(&[]), None);
}

const INVITE: [u8; 32] = [42; 32];

fn with_invite(expires: Option<f64>) -> Membership {
    Membership {
        invites: [(INVITE, (expires, 1))].into(),
        ..Membership::default()
    }
}

fn holder(node: Node) -> Question {
    (node, Some(claim::proof(&INVITE, &node)))
}

#[test]
fn a_proof_is_useless_to_another_node_id() {
    let (membership, mut vouched) = (with_invite(Some(10.0)), Vouched::default());
    let (_, proof) = holder([1; 32]);
    assert_eq!(
        vouched.answer(&membership, ([1; 32], proof), 0.0),
        Answer::Invited
    );
    assert_eq!(
        vouched.answer(&membership, ([2; 32], proof), 0.0),
        Answer::InviteUnknown
    );
}

#[test]
fn redeeming_an_invite_makes_one_holder_a_member_whose_ban_is_reported() {
    let mut vouched = Vouched::default();
    for node in [[1; 32], [2; 32]] {
        vouched.answer(&with_invite(Some(10.0)), holder(node), 0.0);
    }
    let mut membership = with_invite(None);
    membership.members.insert([1; 32]);
    let changes = vouched.changed_holders(&membership, 1.0);
    assert_eq!(
        changes,
        [([1; 32], Answer::Member), ([2; 32], Answer::InviteSpent)]
    );
    assert!(!vouched.has_holders());
    membership.banned.insert([1; 32]);
    assert_eq!(
        vouched.changed_members(&membership),
        [([1; 32], Answer::Banned)]
    );
    assert_eq!(vouched.changed_members(&membership), []);
}

#[test]
fn an_invite_admits_a_bounded_number_of_node_ids_until_it_expires() {
    let (membership, mut vouched) = (with_invite(Some(10.0)), Vouched::default());
    for number in 0..20 {
        assert_eq!(
            vouched.answer(&membership, holder([number; 32]), 0.0),
            Answer::Invited
        );
    }
    let earliest: Vec<_> = (0..4)
        .map(|number| ([number; 32], Answer::NotMember))
        .collect();
    assert_eq!(vouched.changed_holders(&membership, 9.0), earliest);
    let rest: Vec<_> = (4..20)
        .map(|number| ([number; 32], Answer::InviteExpired))
        .collect();
    assert_eq!(vouched.changed_holders(&membership, 10.0), rest);
}

#[test]
fn each_further_use_of_an_invite_admits_one_more_node_id() {
    let (mut membership, mut vouched) = (Membership::default(), Vouched::default());
    membership.invites.insert(INVITE, (Some(10.0), 30));
    for number in 0..46 {
        vouched.answer(&membership, holder([number; 32]), 0.0);
    }
    let changes = vouched.changed_holders(&membership, 1.0);
    assert_eq!(changes, [([0; 32], Answer::NotMember)]);
}
