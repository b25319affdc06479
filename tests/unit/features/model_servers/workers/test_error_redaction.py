"""Errors name neither a server's address nor its other models."""

import pytest

from agent.features.model_servers.drivers.model_server_client import ModelServer
from agent.features.model_servers.workers.error_redaction import redact

MODELS = ("own:latest", "acme-merger:latest", "chat")


@pytest.mark.parametrize(
    ("url", "text", "shown"),
    [
        ("http://gpu:80/v1", "the model server at http://gpu:80/v1 hangs", "the model server hangs"),
        ("http://gpu:80/v1", "the gpu at gpu:80 is not 'gpu'", "the gpu at (hidden) is not '(hidden)'"),
        ("http://gpu.rack.test", "no route to gpu.rack.test.", "no route to (hidden)."),
        ("http://gpu", 'Post "http://127.0.0.1:4001/completion": EOF', 'Post "(hidden)": EOF'),
        ("http://gpu", "10.0.0.7:80, [fd00::1]:80, fd00::2 at 12:30:01", "(hidden), (hidden), (hidden) at 12:30:01"),
        ("http://gpu", "try acme-merger, acme-merger:latest or own", "try (hidden), (hidden) or own"),
        ("http://gpu", 'bad\n\n  File "/opt/e/server.py", line 9, in chat_route\n POST', "bad\n POST"),
        ("http://gpu", "cannot read /var/lib/atoll/m.json.", "cannot read (hidden)."),
        ("http://gpu", "/v1/chat/completions, chat.completion", "/v1/chat/completions, chat.completion"),
    ],
)
def test_addresses_and_other_models_are_hidden(url, text, shown):
    assert redact(text, ModelServer(url), MODELS, "own", b"{}") == shown


def test_what_the_request_contains_is_kept_so_that_guessing_shows_nothing():
    text = "bad role acme-merger; cannot fetch http://pictures.test/a.png"
    request = b'{"role":"acme-merger","url":"http://pictures.test/a.png"}'
    assert redact(text, ModelServer("http://gpu"), MODELS, "own", request) == text
