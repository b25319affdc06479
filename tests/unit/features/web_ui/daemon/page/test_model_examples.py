"""The address in the requests that a model's page offers."""

from pathlib import Path

import pytest

from agent.config import address_detection
from agent.config.sections.network import ListenSection
from agent.features.web_ui.daemon.page.model_examples import find_client_url

EVERY_ADDRESS = "0.0.0.0"


@pytest.mark.parametrize(
    ("settings", "browser_host", "expected"),
    [
        ({"http_port": 8010}, "ui.example.org", ("http://127.0.0.1:8010", True)),
        ({"public_url": "https://ai.example.org/"}, "127.0.0.1", ("https://ai.example.org", False)),
        ({"http_host": "192.0.2.7"}, "127.0.0.1", ("http://192.0.2.7:8000", False)),
        ({"http_host": EVERY_ADDRESS}, "192.0.2.8", ("http://192.0.2.8:8000", False)),
        ({"http_host": EVERY_ADDRESS}, "localhost", ("http://192.0.2.9:8000", False)),
        ({"http_host": "::"}, "127.0.0.1", ("http://[::1]:8000", True)),
        ({"http_host": "::"}, "[2001:db8::1]", ("http://[2001:db8::1]:8000", False)),
        (
            {"http_host": "192.0.2.7", "http_names": ("ai.example.org",), "http_certificate": Path("/chain.pem")},
            "192.0.2.7",
            ("https://ai.example.org:8000", False),
        ),
    ],
)
def test_it_is_where_applications_reach_the_site(settings, browser_host, expected, monkeypatch):
    own = address_detection.choose({"eth0": ("192.0.2.9",)}, "eth0")
    monkeypatch.setattr(address_detection, "announced_host", lambda _: own)
    assert find_client_url(ListenSection(**settings), browser_host) == expected
