"""Links, sign-ins and sessions of the page."""

import os

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from agent.features.web_ui.daemon.page.access import (
    CHALLENGE_S,
    LINK_S,
    SESSION_S,
    SESSIONS_MAX,
    PageAuthentication,
    sign_in_text,
)
from agent.foundation.errors import Refused
from agent.logic.identity.certificates import key_id

ORIGIN = "https://atoll.example.org:8003"
KEY = Ed25519PrivateKey.from_private_bytes(b"k" * 32)
ADMIN = key_id(KEY.public_key())


class Secrets:
    """Different each time, and the same in every run."""

    def __init__(self) -> None:
        self.count = 0

    def __call__(self, size: int) -> bytes:
        self.count += 1
        return self.count.to_bytes(size, "big")


@pytest.fixture
def admins():
    return {ADMIN: KEY.public_key()}


@pytest.fixture
def access(admins):
    return PageAuthentication(Secrets(), lambda: admins)


def test_a_link_opens_one_session_for_one_address(access) -> None:
    link = access.make_link(0.0)
    secret = access.open_link(link, "127.0.0.1", LINK_S - 1)
    session = access.find(secret, "127.0.0.1", LINK_S)
    assert session is not None
    assert session.is_local
    assert access.find(secret, "127.0.0.2", LINK_S) is None
    with pytest.raises(Refused, match="not valid any more"):
        access.open_link(link, "127.0.0.1", LINK_S - 1)
    with pytest.raises(Refused, match="not valid any more"):
        access.open_link(access.make_link(0.0), "127.0.0.1", LINK_S)
    access.end(secret)
    assert access.find(secret, "127.0.0.1", LINK_S) is None


def test_an_admin_signs_in_until_the_key_is_removed_or_a_day_is_over(access, admins) -> None:
    challenge = access.make_challenge(0.0)
    signature = KEY.sign(sign_in_text(ORIGIN, challenge))
    secret = access.sign_in(challenge, ADMIN, signature, ORIGIN, "192.0.2.1", 1.0)
    session = access.find(secret, "192.0.2.1", SESSION_S)
    assert session is not None
    assert not session.is_local
    assert access.find(secret, "192.0.2.1", SESSION_S + 1) is None
    admins.clear()
    assert access.find(secret, "192.0.2.1", 2.0) is None


def test_a_signature_counts_once_soon_and_for_one_page(access) -> None:
    def sign_in(signed: str, *, origin: str = ORIGIN, admin: bytes = ADMIN, at: float = 1.0) -> str:
        challenge = access.make_challenge(0.0)
        signature = KEY.sign(sign_in_text(origin, signed or challenge))
        return access.sign_in(challenge, admin, signature, ORIGIN, "192.0.2.1", at)

    assert sign_in("")
    with pytest.raises(Refused, match="is not signed by"):
        sign_in("", origin="https://foreign.example.org")
    with pytest.raises(Refused, match="is not signed by"):
        sign_in("another challenge")
    with pytest.raises(Refused, match="is not an admin key"):
        sign_in("", admin=b"x" * 32)
    with pytest.raises(Refused, match="took too long"):
        sign_in("", at=CHALLENGE_S)


def test_sessions_go_on_after_a_restart_but_not_longer(access, admins) -> None:
    secret = access.open_link(access.make_link(0.0), "127.0.0.1 user 1000", 0.0)
    kept = access.kept(100.0, 5000.0)
    assert secret.encode() not in repr(kept).encode()
    again = PageAuthentication(Secrets(), lambda: admins)
    assert again.resume(kept, 7.0, 5030.0)  # half a minute later; the machine may have restarted, too
    left_s = SESSION_S - 130
    assert again.find(secret, "127.0.0.1 user 1000", 7.0 + left_s - 1) is not None
    assert again.find(secret, "127.0.0.1 user 1000", 7.0 + left_s + 1) is None
    assert again.find(secret, "127.0.0.1 user 1001", 7.0) is None
    for wall in (5000.0 + SESSION_S, 0.0):  # too late; or the clock was set back
        assert not PageAuthentication(Secrets(), lambda: admins).resume(kept, 7.0, wall)


def test_the_oldest_session_ends_when_there_are_too_many(access) -> None:
    secrets = [access.open_link(access.make_link(0.0), "127.0.0.1", 1.0) for _ in range(SESSIONS_MAX + 1)]
    found = [access.find(secret, "127.0.0.1", 2.0) is not None for secret in secrets]
    assert found == [False] + [True] * SESSIONS_MAX


def test_a_read_only_link_stays_read_only_after_a_restart(access, admins) -> None:
    link = access.make_link(0.0, is_read_only=True)
    secret = access.open_link(link, "here", 1.0)
    with pytest.raises(Refused):
        access.open_link(link, "here", 1.0)
    again = PageAuthentication(Secrets(), lambda: admins)
    (kept,) = access.kept(2.0, 100.0)
    assert kept.admin, "an older release would take it for a link of the operator"
    assert again.resume([kept], 0.0, 101.0)
    session = again.find(secret, "here", 1.0)
    assert (again.role(session), session.is_local) == ("viewer", False)


def test_a_viewer_s_session_ends_when_the_key_is_no_longer_listed() -> None:
    others = {ADMIN: (KEY.public_key(), "viewer")}
    access = PageAuthentication(Secrets(), dict, lambda: others)
    challenge = access.make_challenge(0.0)
    signature = KEY.sign(sign_in_text(ORIGIN, challenge))
    secret = access.sign_in(challenge, ADMIN, signature, ORIGIN, "there", 1.0)
    assert access.role(access.find(secret, "there", 2.0)) == "viewer"
    others.clear()
    assert access.find(secret, "there", 2.0) is None


def test_a_labeller_keeps_their_name_and_limits_through_a_restart() -> None:
    before, after = PageAuthentication(os.urandom, dict), PageAuthentication(os.urandom, dict)
    secret = before.open_link(before.make_link(0.0, link_of="anna", dataset="door"), "127.0.0.1", 0.0)
    assert after.resume(before.kept(1.0, 100.0), 0.0, 101.0)
    session = after.find(secret, "127.0.0.1", 1.0)
    assert (after.role(session), session.link_of, session.dataset) == ("labeller", "anna", "door")


def test_a_labellers_link_signs_in_once_for_twelve_hours(access):
    link = access.make_link(0.0, link_of="anna", dataset="door")
    secret = access.open_link(link, "127.0.0.1", 0.0)
    with pytest.raises(Refused):
        access.open_link(link, "127.0.0.1", 1.0)
    assert access.find(secret, "127.0.0.1", 12 * 3600 - 1)
    assert not access.find(secret, "127.0.0.1", 12 * 3600 + 1)
