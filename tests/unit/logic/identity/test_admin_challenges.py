"""An admin's proof is good for one site, one question and one time."""

from dataclasses import replace

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from agent.foundation.errors import Refused
from agent.foundation.ids import SiteId
from agent.logic.identity.admin_challenges import OPEN_MAX, VALID_S, Challenges, sign_question
from agent.logic.identity.certificates import key_id
from agent.wire.mesh_calls import SiteAsked

ROME, PARIS, ASKER = SiteId(b"r" * 32), SiteId(b"p" * 32), SiteId(b"a" * 32)
KEY = Ed25519PrivateKey.from_private_bytes(b"k" * 32)
ADMINS = {key_id(KEY.public_key()): KEY.public_key()}
CHALLENGE = b"c" * 16


def asked(site=ROME, name="rome", key=KEY, arguments=b'{"lines": 5}'):
    proof = sign_question(key, name, site, "log", CHALLENGE, arguments)
    return SiteAsked("log", arguments, proof)


@pytest.fixture
def challenges():
    made = Challenges(ROME, "rome")
    made.issue(ASKER, CHALLENGE, 100.0)
    return made


def test_a_proof_is_accepted_once(challenges):
    assert challenges.check(ASKER, asked(), ADMINS, 101.0) == next(iter(ADMINS)).hex()[:8]
    with pytest.raises(Refused, match="used before"):
        challenges.check(ASKER, asked(), ADMINS, 101.0)


@pytest.mark.parametrize(
    ("message", "asker", "now", "why"),
    [
        (SiteAsked("log", b"{}"), ASKER, 101.0, "only admins"),
        (asked(key=Ed25519PrivateKey.from_private_bytes(b"x" * 32)), ASKER, 101.0, "not an admin"),
        (asked(site=PARIS), ASKER, 101.0, "not signed"),
        (asked(name="paris"), ASKER, 101.0, "not signed"),
        (replace(asked(), question="drain"), ASKER, 101.0, "not signed"),
        (replace(asked(), arguments=b'{"lines": 6}'), ASKER, 101.0, "not signed"),
        (asked(), PARIS, 101.0, "used before"),
        (asked(), ASKER, 101.0 + VALID_S, "too old"),
    ],
)
def test_everything_else_is_refused(challenges, message, asker, now, why):
    with pytest.raises(Refused, match=why):
        challenges.check(asker, message, ADMINS, now)


def test_a_member_has_a_bounded_number_of_open_challenges(challenges):
    for number in range(OPEN_MAX):
        challenges.issue(ASKER, number.to_bytes(16), 100.0)
    with pytest.raises(Refused, match="used before"):
        challenges.check(ASKER, asked(), ADMINS, 101.0)
