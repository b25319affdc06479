"""The real llama-server in its sandbox."""

import base64
import json
import os
import re
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import psutil
import pytest

from agent.features.model_servers.drivers.model_server_client import ModelServer
from agent.features.model_servers.workers.engines.engine_process import EngineProcess
from agent.features.model_servers.workers.engines.llama_server.engine import LlamaServer
from agent.wire.worker_settings import EngineSettings
from agent.workers.runtime.exceptions import LoadRefused
from tests.llama_cpp_programs import continuation, program, split
from tests.unit.workers.tiny_gguf_models import WIDTH, about, encoder, generator, picture, projector

pytestmark = [pytest.mark.process, pytest.mark.timeout(900)]


@contextmanager
def serving(*paths: Path, options: tuple[str, ...] = ()) -> Iterator[ModelServer]:
    settings = EngineSettings(str(program()), 1 << 20, threads=1, requests=2, options=options)
    with ExitStack() as stack:
        descriptors = [stack.enter_context(path.open("rb")).fileno() for path in paths]
        process = EngineProcess(LlamaServer(settings, "tiny", descriptors, paths[0].parent))
        process.start()
        stack.callback(process.stop)
        yield process.server


def post(server: ModelServer, path: str, **request: Any) -> tuple[int, Any]:
    with server.connect() as connection:
        response = connection.ask("POST", path, json.dumps(request).encode())
        return response.status, json.loads(response.read(1 << 24))


@pytest.mark.parametrize("architecture", ["gemma3", "qwen3moe", "phi3"])
def test_a_model_in_parts_writes_what_llama_cpp_writes_with_the_whole_file(architecture: str, tmp_path: Path) -> None:
    whole = generator(tmp_path / "m.gguf", architecture)
    parts = split(whole, 6)
    assert len(parts) > 2
    with serving(*parts) as server:
        _, answer = post(server, "/completions", prompt="Once upon", max_tokens=12, temperature=0)
    assert answer["choices"][0]["text"] == continuation(whole, "Once upon", 12)
    assert (answer["model"], answer["usage"]["completion_tokens"]) == ("tiny", 12)


def test_encoders_embed_and_rerank_texts_as_long_as_their_context(tmp_path: Path) -> None:
    with serving(encoder(tmp_path / "e.gguf")) as server:
        _, answer = post(server, "/embeddings", input=["a", "b" * 500])
        assert [len(entry["embedding"]) for entry in answer["data"]] == [WIDTH] * 2
    with serving(encoder(tmp_path / "r.gguf", reranks=True)) as server:
        _, answer = post(server, "/rerank", query="a", documents=["b", "c"])
        assert len({result["relevance_score"] for result in answer["results"]}) == 2


def test_it_reads_a_picture_in_the_request_and_neither_a_url_nor_a_file(tmp_path: Path) -> None:
    files = generator(tmp_path / "m.gguf"), projector(tmp_path / "p.gguf")
    (tmp_path / "own.png").write_bytes(base64.b64decode(picture("red").partition(",")[2]))

    def look(url: str) -> tuple[int, Any]:
        return post(server, "/chat/completions", messages=about(url), max_tokens=1, temperature=0, logprobs=True)

    # The option allows files, so that only the sandbox is in the way.
    with (
        serving(*files, options=("--media-path", str(tmp_path))) as server,
        socket.create_server(("127.0.0.1", 0)) as web,
    ):
        red, blue = (look(picture(color))[1]["choices"][0]["logprobs"] for color in ("red", "blue"))
        assert red != blue
        assert look(f"http://127.0.0.1:{web.getsockname()[1]}/a.png")[0] != 200
        assert look("file://own.png")[0] != 200
        web.setblocking(False)
        with pytest.raises(BlockingIOError):
            web.accept()


def test_nothing_of_a_running_server_is_in_the_file_system(tmp_path: Path) -> None:
    with serving(generator(tmp_path / "m.gguf")) as server:
        (process,) = (child for child in psutil.Process().children() if child.name() == "llama-server")
        assert not Path(process.cmdline()[-1]).parent.exists()
        assert server.models() == ("tiny",)


def assert_refused(file: Path, reason: str, **more: object) -> None:
    """llama-server logs in a thread, and on a busy machine it may exit before that has written the reason."""
    for _ in range(10):
        with pytest.raises(LoadRefused) as caught, serving(file, **more):
            pass
        if re.search(reason, str(caught.value)):
            return
    pytest.fail(str(caught.value))


def test_a_model_that_it_cannot_load_is_refused_with_its_reason(tmp_path: Path) -> None:
    assert_refused(generator(tmp_path / "u.gguf", "llama9"), r"architecture: 'llama9'.*newer")
    cut = generator(tmp_path / "m.gguf")
    assert_refused(cut, "--no-such", options=("--no-such",))
    os.truncate(cut, cut.stat().st_size - 100)
    assert_refused(cut, "corrupted or incomplete")
