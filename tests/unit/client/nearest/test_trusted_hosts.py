"""Which listed URLs may get a client's token."""

import pytest

from agent.client import Client, UsageError
from agent.client.nearest.trusted_hosts import TrustedHosts


@pytest.mark.parametrize(
    ("entry", "url", "is_allowed"),
    [
        ("*.AI.example", "https://Berlin.ai.example:8000", True),
        ("*.ai.example", "https://thai.example", False),
        ("*.ai.example", "https://b.ai.example.other.example", False),
        ("*.ai.example", "https://b.ai.example@other.example", False),
        ("b.example", "https://b.example", True),
        ("b.example", "https://c.b.example", False),
        ("https://b.example/", "https://b.example", True),
        ("https://b.example", "https://b.example:444", False),
        ("203.0.113.0/24", "https://203.0.113.9", True),
        ("203.0.113.0/24", "https://203.0.113.9.example", False),
        ("2001:db8::/32", "https://[2001:db8::7]:8000", True),
        ("B.example:8000", "https://b.example:8000", True),
        ("b.example:8000", "https://b.example", False),
        ("b.example:443", "https://b.example", True),
        ("*.ai.example:8000", "https://b.ai.example:8000", True),
        ("*.ai.example:8000", "https://b.ai.example:8001", False),
        ("*.113.9:8000", "https://203.0.113.9:8000", False),
        ("203.0.113.9:443", "https://203.0.113.9", True),
        ("[2001:db8::7]:8000", "https://[2001:db8::7]:8000", True),
        ("*", "https://b.example", True),
        ("*", "http://b.example", False),
        ("*", "https://b.example:99999", False),
    ],
)
def test_only_named_hosts_with_tls_are_allowed(entry, url, is_allowed):
    assert TrustedHosts("https://a.example", entry).allows(url) == is_allowed


@pytest.mark.parametrize(
    ("url", "entry"),
    [(None, "*"), ("a.example:8000", "*")]
    + [("https://a.example", entry) for entry in (True, "10.*", "b.example:0", "b:x", "http://b.example", [""])],
)
def test_unclear_or_unsafe_arguments_are_refused(url, entry):
    with pytest.raises(UsageError):
        Client(url=url, nearest_of=entry)


@pytest.mark.parametrize("options", [{}, {"nearest_of": "*"}])
def test_a_token_goes_to_no_other_machine_without_tls(options, monkeypatch):
    monkeypatch.setattr("socket.getaddrinfo", lambda *_, **__: pytest.fail("it connects"))
    with pytest.raises(UsageError, match="unencrypted"):
        Client(url="http://a.example:8000", token="atoll_x", **options).ask("m", "text")


def test_plain_http_to_listed_sites_needs_the_users_word():
    for is_allowed in (False, True):
        hosts = TrustedHosts("http://127.0.0.1:8000", "*", allows_plain_http=is_allowed)
        assert (hosts.allows("http://b.example"), hosts.allows("https://b.example")) == (is_allowed, True)
