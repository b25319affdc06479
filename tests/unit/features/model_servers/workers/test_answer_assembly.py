"""A whole answer that is made of a stream is the server's own whole answer."""

import json
import socket
import subprocess
from contextlib import suppress

import pytest

from agent.features.model_servers.drivers.model_server_client import ModelServer
from agent.features.model_servers.workers.answer_assembly import AS_STREAM, AnswerAssembly, is_plain_chat
from agent.foundation.errors import AtollError
from tests.llama_cpp_programs import program
from tests.unit.virtual_time import block_until
from tests.unit.workers.tiny_gguf_models import generator

CHAT = {"messages": [{"role": "user", "content": "Hi"}], "max_tokens": 9, "temperature": 0, "cache_prompt": False}


@pytest.mark.parametrize(
    "more",
    [{"tools": []}, {"n": 2}, {"logprobs": True}, {"new": 1}, {"stream": True}, {"messages": [{"role": "assistant"}]}],
)
def test_only_plain_chats_are_assembled(more):
    assert (is_plain_chat(CHAT), is_plain_chat(CHAT | more)) == (True, False)


def test_unknown_fields_are_kept():
    assembly = AnswerAssembly()
    for text in "ab":
        event = {"new": text, "choices": [{"delta": {"reasoning": text, "notes": [text]}, "mark": 1}]}
        assembly.add(b"data: %b\n\n" % json.dumps(event).encode())
    whole = json.loads(assembly.whole())
    assert (whole["new"], whole["choices"][0]["mark"]) == ("b", 1)
    assert whole["choices"][0]["message"] == {
        "role": "assistant",
        "content": "",
        "reasoning": "ab",
        "notes": ["a", "b"],
    }


@pytest.mark.slow
def test_it_equals_the_whole_answer_of_llama_server(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    server = ModelServer(f"http://127.0.0.1:{port}")

    def is_up():
        with suppress(AtollError):
            return server.models()

    def ask(request):
        with server.connect(60) as connection:
            return connection.ask("POST", "/chat/completions", json.dumps(request).encode()).read(1 << 20)

    def comparable(body):
        answer = json.loads(body)
        return answer | {"id": "", "created": 0, "timings": answer["timings"].keys()}

    command = [program(), "-m", generator(tmp_path / "m.gguf"), "--port", str(port), "--threads", "1"]
    with subprocess.Popen(command) as process:
        try:
            block_until(is_up)
            text = json.loads(ask(CHAT))["choices"][0]["message"]["content"]
            for request in (CHAT, CHAT | {"stop": [text[3:5]]}, CHAT | {"stop": [text[:1]]}):
                assembly = AnswerAssembly()
                assembly.add(ask(request | AS_STREAM))
                assert comparable(assembly.whole()) == comparable(ask(request))
        finally:
            process.kill()
