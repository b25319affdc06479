"""Which URLs a site may state as its public one."""

import pytest

from agent.config.field_validators import url_for_clients
from agent.foundation.public_urls import host_of_public_url


@pytest.mark.parametrize(("url", "host"), [("https://Berlin.example/", "berlin.example"), ("http://[::1]:80", "::1")])
def test_a_scheme_a_host_and_a_port_are_accepted(url, host):
    assert host_of_public_url(url) == host
    assert url_for_clients(url) is None


@pytest.mark.parametrize("rest", ["", "a/v1", "a?key=1", "user:word@a", "a:0", "a..b", "a\n", "[1]", "0.0.0.0:8000"])
def test_anything_else_is_refused(rest):
    assert "without a path" in url_for_clients(f"https://{rest}")
