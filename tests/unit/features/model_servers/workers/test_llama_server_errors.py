"""llama-server's status 500 is the client's mistake only if the request alone causes it."""

import socket
import subprocess
from contextlib import contextmanager, suppress

import pytest

from agent.features.model_servers.drivers.model_server_client import ModelServer
from agent.foundation.errors import AtollError
from tests.llama_cpp_programs import program
from tests.unit.drivers.small_model_server import SmallModelServer
from tests.unit.features.model_servers.workers.test_model_server_requests import answering, translated
from tests.unit.virtual_time import block_until
from tests.unit.workers.tiny_gguf_models import generator

CHAT = {"messages": [{"role": "user", "content": "Hi"}], "max_tokens": 2, "left_s": 60}
MISTAKES = {
    "Unknown reasoning format": {"reasoning_format": "x"},
    "Cannot use both json_schema and grammar": {"json_schema": {"type": "object"}, "grammar": 'root ::= "a"'},
}
TEMPLATE = (
    "{% for m in messages %}{% if m.content == 'taboo' %}{{ raise_exception('not that') }}{% endif %}"
    "{{ m.role }}: {{ m.content }}\n{% endfor %}"
)


@contextmanager
def llama_server(folder, *options):
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    server = ModelServer(f"http://127.0.0.1:{port}")

    def is_up():
        with suppress(AtollError):
            return server.models()

    words = f"--alias tiny --port {port} --threads 1".split()
    with subprocess.Popen([program(), "-m", generator(folder / "m.gguf"), *words, *options]) as process:
        try:
            block_until(is_up)
            yield server
        finally:
            process.kill()


@pytest.mark.slow
async def test_mistakes_that_no_list_has_get_400_and_do_not_count_against_the_server(tmp_path):
    taboo = {"messages": [{"role": "user", "content": "taboo"}]}
    with llama_server(tmp_path, "--chat-template", TEMPLATE) as server:
        async with answering(server, "big/tiny") as (worker, _):
            for text, mistake in (MISTAKES | {"not that": taboo}).items():
                for is_stream in (False, True):
                    ((status, found),) = await worker.answer(**CHAT | mistake, stream=is_stream)
                    assert (status, text in found["error"]) == (400, True), found
            ((status, found),) = await worker.answer(**translated(container="c", max_tokens=2, **taboo), left_s=60)
            assert (status, "not that" in found["error"]) == (400, True), found
            assert not worker.pool._choice.health.troubled


@pytest.mark.slow
async def test_an_option_that_the_server_lacks_stays_its_failure(tmp_path):
    tools = [{"type": "function", "function": {"name": "f"}}]
    with llama_server(tmp_path, "--no-jinja", "--chat-template", "chatml") as server:
        async with answering(server, "big/tiny") as (worker, _):
            ((status, found),) = await worker.answer(**CHAT, tools=tools)
            assert (status, "--jinja" in found["error"]) == (500, True), found


@pytest.mark.parametrize("dry_run", [(200, {"prompt": "Hi"}), (500, {"error": "broken"}), (404, b"no route")])
async def test_a_failure_of_the_engine_or_of_every_chat_counts_against_the_server(dry_run):
    with SmallModelServer("tiny") as server:
        server.owner = "llamacpp"
        server.routes["/v1/chat/completions"] = lambda handler: handler.answer(500, {"error": "broken"})
        server.routes["/apply-template"] = lambda handler: handler.answer(*dry_run)
        async with answering(server, "big/tiny") as (worker, _):
            assert await worker.answer(**CHAT) == [(500, {"error": "broken"})]
            block_until(lambda: worker.pool._choice.health.troubled)
