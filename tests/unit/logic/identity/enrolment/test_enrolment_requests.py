"""The text of an enrolment key, and what a request proves."""

from dataclasses import replace

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from agent.foundation.errors import Refused, UsageError
from agent.foundation.ids import SiteId
from agent.logic.identity.certificates import site_id
from agent.logic.identity.enrolment.requests import (
    ADDRESSES_MAX,
    MachineDescription,
    PrivateEnrolmentKey,
    check_request,
    decode_key,
    encode_key,
    is_enrolment_key,
    make_request,
)
from agent.logic.identity.join_tokens import TOKEN_CHARS_MAX

ISSUER = SiteId(b"i" * 32)
KEY = PrivateEnrolmentKey(b"r" * 32, b"s" * 32, (("hub.example.org", 7411),))
OWN, OTHER = (Ed25519PrivateKey.from_private_bytes(byte * 32) for byte in (b"a", b"b"))
GOSSIP = X25519PrivateKey.from_private_bytes(b"g" * 32)
REQUEST = make_request(ISSUER, OWN, GOSSIP, MachineDescription("SN1"), KEY.signer)


def test_the_longest_key_survives_a_mail_program() -> None:
    longest = replace(KEY, seeds=(("h" * 64, 65_535),) * ADDRESSES_MAX)
    text = encode_key(longest)
    assert len(text) <= TOKEN_CHARS_MAX
    wrapped = f"\ufeff {text[:70]}\r\n  {text[70:]}\n"
    assert is_enrolment_key(wrapped)
    assert decode_key(wrapped) == longest
    assert "sss" not in repr(longest)


def test_a_key_that_is_cut_off_says_so() -> None:
    with pytest.raises(UsageError, match="enrolment key is cut off"):
        decode_key(encode_key(KEY)[:-4])


def test_a_request_names_its_machine_and_is_good_at_one_site() -> None:
    assert check_request(ISSUER, REQUEST) == site_id(OWN.public_key())
    with pytest.raises(Refused, match="another site"):
        check_request(SiteId(b"j" * 32), REQUEST)


@pytest.mark.parametrize(
    "change",
    [
        {"site_public_key": OTHER.public_key().public_bytes_raw()},
        {"gossip_public_key": b"x" * 32},
        {"machine": MachineDescription("SN2")},
        {"is_probe": True},
        {"proof": REQUEST.signature},
        {"signature": REQUEST.proof},
    ],
    ids=lambda change: next(iter(change)),
)
def test_nothing_in_a_request_can_be_changed(change: dict[str, object]) -> None:
    with pytest.raises(Refused, match="not signed"):
        check_request(ISSUER, replace(REQUEST, **change))


def test_the_public_half_from_the_catalog_makes_no_request() -> None:
    made = make_request(ISSUER, OWN, GOSSIP, MachineDescription("SN1"), OTHER)
    with pytest.raises(Refused, match="not signed by the enrolment key"):
        check_request(ISSUER, replace(REQUEST, proof=made.proof))


def test_a_description_cannot_steer_a_terminal_or_imitate_letters() -> None:
    given = MachineDescription("\x1b[2JSN\u202e1", "", "h\u043est\n", "<b>")
    assert given.printable() == MachineDescription("?[2JSN?1", "", "h?st?", "<b>")
