"""The client of model servers, against a small server in a thread."""

import pytest

from agent.drivers.network.private_addresses import is_near
from agent.features.model_servers.drivers.model_server_client import ModelServer
from agent.foundation.errors import AtollError, Unreachable
from tests.unit.drivers.small_model_server import Handler, SmallModelServer


def test_it_lists_the_models_and_completes_names_as_ollama_does() -> None:
    with SmallModelServer("llama3.2:3b", "qwen2.5:latest") as small:
        server = ModelServer(small.url)
        assert server.models() == ("llama3.2:3b", "qwen2.5:latest")
        server.require("llama3.2:3b")
        server.require("qwen2.5")
        ModelServer(small.url.removesuffix("/v1")).require("qwen2.5")
        with pytest.raises(Unreachable, match=r"no model 'llama3\.2'; it has llama3\.2:3b, qwen2\.5:latest"):
            server.require("llama3.2")
    with pytest.raises(Unreachable, match=r"/v1 cannot be reached; Connection refused"):
        server.models()


def test_a_site_is_no_upstream_of_itself() -> None:
    with SmallModelServer("smol") as small:
        small.owner = "atoll"
        with pytest.raises(Unreachable, match="is Atoll itself"):
            ModelServer(small.url).models()


def test_the_api_key_is_sent_from_a_file_or_variable_and_never_quoted(tmp_path, monkeypatch) -> None:
    file = tmp_path / "key"
    file.write_text("sk-first\n")
    monkeypatch.setenv("BIG_KEY", "sk-second")
    with SmallModelServer("m") as small:
        for server in (ModelServer(small.url, file), ModelServer(small.url, None, "BIG_KEY")):
            with server.connect() as connection:
                connection.ask("POST", "/embeddings", b'{"model": "m"}').read(1 << 20)
        assert [headers["Authorization"] for _, headers, _ in small.asked] == ["Bearer sk-first", "Bearer sk-second"]
        file.write_text("sk-first\nsk-other")
        for wrong in (
            ModelServer(small.url, file),
            ModelServer(small.url, tmp_path / "none"),
            ModelServer(small.url, None, "BIG_NONE"),
        ):
            with pytest.raises(AtollError, match="API key") as found:
                wrong.models()
            assert "sk-" not in str(found.value)


def test_only_near_addresses_count() -> None:
    """No connection is made here."""
    near = ("127.0.0.1", "::1", "10.1.2.3", "172.31.0.1", "192.168.1.1", "fd00::1", "::ffff:10.0.0.1")
    far = ("192.0.2.1", "198.51.100.7", "172.32.0.1", "169.254.1.1", "fe80::1", "2001:db8::1", "::ffff:192.0.2.1")
    assert all(map(is_near, near))
    assert not any(map(is_near, far))


def test_no_redirect_is_followed() -> None:
    with SmallModelServer("m") as small, SmallModelServer("m") as other:
        small.refusal = (307, b"", [("Location", f"{other.url}/chat/completions")])
        with ModelServer(small.url).connect() as connection:
            assert connection.ask("POST", "/chat/completions", b"{}").status == 307
        assert other.asked == []


def test_a_refusal_is_read_although_the_server_has_not_read_the_body(monkeypatch) -> None:
    monkeypatch.setattr(Handler, "do_POST", lambda handler: handler.answer(404, {}))
    with SmallModelServer() as small, ModelServer(small.url).connect(30) as connection:
        assert connection.ask("POST", "/responses", bytes(16 << 20)).status == 404
