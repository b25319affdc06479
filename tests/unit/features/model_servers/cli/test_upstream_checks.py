"""What the doctor says of model servers."""

import socket
from dataclasses import replace
from functools import partial
from urllib.parse import urlsplit

from agent.cli.doctor.findings import fine, guarded
from agent.config.sections.serving import UpstreamSection
from agent.features.model_servers.cli.upstream_checks import upstream_finding
from agent.features.model_servers.drivers import model_server_client
from tests.unit.drivers.small_model_server import SmallModelServer


def test_the_models_of_a_server_are_named_and_why_it_cannot_be_reached() -> None:
    with SmallModelServer("llama3.2:3b") as small:
        part = UpstreamSection(small.url)
        assert upstream_finding("a", part) == fine(f"{small.url} has llama3.2:3b")
    found = guarded("a", partial(upstream_finding, "a", part))
    assert (found.ok, "cannot be reached: Connection refused" in found.evidence) == (False, True)


def test_a_server_whose_key_only_the_agent_has_is_not_asked() -> None:
    with SmallModelServer("llama3.2:3b") as small:
        found = upstream_finding("a", UpstreamSection(small.url, key_variable="ATOLL_TEST_NO_KEY"))
    assert (found.ok, "needs $ATOLL_TEST_NO_KEY" in found.evidence) == (True, True)


def test_a_server_that_is_down_while_another_answers_is_advice() -> None:
    with SmallModelServer("a") as up:
        with SmallModelServer("a") as down:
            part = UpstreamSection(up.url, more_urls=(down.url,))
        found = upstream_finding("a", part)
    assert (found.ok, bool(found.mend)) == (True, True)
    assert f"{up.url} has a; the model server at {down.url} cannot be reached" in found.evidence


def test_a_key_goes_to_another_machine_without_tls_only_if_the_operator_says_so(monkeypatch) -> None:
    monkeypatch.setenv("ATOLL_TEST_KEY", "secret")
    with SmallModelServer("a") as small:
        address = urlsplit(small.url)
        monkeypatch.setattr(
            model_server_client, "_connect_to", lambda *_: socket.create_connection((address.hostname, address.port))
        )
        part = UpstreamSection("http://10.0.0.12:8080/v1", key_variable="ATOLL_TEST_KEY")
        refused = upstream_finding("a", part)
        assert (refused.ok, "unencrypted" in refused.evidence, "plain_http" in refused.mend) == (False, True, True)
        assert upstream_finding("a", replace(part, plain_http=True)).ok
        assert upstream_finding("a", replace(part, key_variable="")).ok
