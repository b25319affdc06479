"""Logins against the example of RFC 7616, 3.9.1."""

import pytest

from agent.features.streams.logic.camera_login import CameraLogin
from agent.features.streams.logic.source_spec import SourceError

CHALLENGE = (
    'Digest realm="http-auth@example.org", qop="auth, auth-int", algorithm={}, '
    'nonce="7ypf/xlj9XXwfDPEoM4URrv/xwf94BcCAzFZH4GiTo0v", opaque="FQhe"'
)
SHA256 = "753927fa0e85d155564e2e272a28d1802ca10daf4496794697cf8db5856cb6c1"


@pytest.fixture
def login():
    return CameraLogin(b"Mufasa", b"Circle of Life", "f2/wE4q74E6zIJEtWaHKaf5wv/H5QzzpXusqGemxURZJ")


@pytest.mark.parametrize(
    ("offered", "response"),
    [(["MD5", "X"], "8ca523f5e9506fed4657c9700eebdbec"), (["MD5", "SHA-256"], SHA256), (["SHA-256", "MD5"], SHA256)],
)
def test_the_strongest_known_digest_is_answered(login, offered, response):
    assert login.challenge([*map(CHALLENGE.format, offered), 'Basic realm="other"'])
    assert f'response="{response}"' in login.headers("GET", "/dir/index.html")["Authorization"]
    assert 'opaque="FQhe", nc=00000002' in login.headers("GET", "/")["Authorization"]


def test_a_refused_digest_is_followed_by_a_weaker_one_but_never_by_basic(login):
    offered = [*map(CHALLENGE.format, ["MD5", "SHA-256"]), 'Basic realm="other"']
    tried = []
    for _ in range(3):
        login.challenge(offered)
        tried.append((login.headers("GET", "/")["Authorization"].split("algorithm=")[1][:3], login.fall_back()))
    assert tried == [("SHA", True), ("MD5", False), ("SHA", True)]


def test_an_unknown_kind_of_login_is_not_blamed_on_the_password(login):
    with pytest.raises(SourceError, match="unknown kind of login"):
        login.challenge(["Negotiate", CHALLENGE.format("SM3")])
