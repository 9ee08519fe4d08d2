"""Hubs that change names independently agree on every holder once they have exchanged their state."""

from random import Random

import orjson
import pytest

from broker.protocol.access.admissions import AdmissionState, Invite

NODES = [f"{number:064x}" for number in range(6)]
INVITE = Invite(hash="a" * 64, expires=10.0, uses=100)


def merged(state, other):
    message = orjson.loads(orjson.dumps(other.to_message(0, with_invites=True)))
    state = AdmissionState.from_file(orjson.loads(orjson.dumps(state.to_file())))
    state.apply(state.merged(message, 0, with_invites=True, hubs=()))
    return state


def holders(state):
    return {name: state.holder_of(name) for name in "abc" if state.holder_of(name)}


@pytest.mark.parametrize("seed", range(30))
def test_hubs_agree_on_names_whatever_they_did_apart(seed):
    rng, hubs = Random(seed), [AdmissionState(invites=(INVITE,)) for _ in range(3)]
    for _ in range(25):
        at, node_id, name, step = rng.randrange(3), rng.choice(NODES), rng.choice("abc"), rng.random()
        if step < 0.3:
            hubs[at] = merged(hubs[at], rng.choice(hubs))
        elif step < 0.5:
            hubs[at].apply(hubs[at].assigned(name, node_id))
            assert holders(hubs[at])[name] == node_id
        elif name not in holders(hubs[at]):
            hubs[at].apply(hubs[at].redeemed(INVITE, node_id, name, 0))
        hubs[at].draft(hubs[at].assigned(rng.choice("abc"), rng.choice(NODES)))  # a draft leaves no trace
        read = AdmissionState.from_file(orjson.loads(orjson.dumps(hubs[at].to_file())))
        assert (read, holders(read), read.uses_left(INVITE)) == (
            hubs[at],
            holders(hubs[at]),
            hubs[at].uses_left(INVITE),
        )
    first, second = merged(merged(hubs[0], hubs[1]), hubs[2]), merged(merged(hubs[2], hubs[1]), hubs[0])
    assert holders(first) == holders(second) != {}
    assert {first.name_of(node_id): node_id for node_id in NODES if first.name_of(node_id)} == holders(first)
