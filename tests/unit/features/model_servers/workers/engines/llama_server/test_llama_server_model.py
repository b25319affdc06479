"""What llama-server is told about a model, and which requests it is spared."""

from contextlib import ExitStack
from pathlib import Path

import pytest

from agent.features.model_servers.drivers.gguf_header import GgufHeader
from agent.features.model_servers.workers.engines.llama_server.model import PROJECTOR, LlamaServerModel, read_model
from agent.foundation.errors import Malformed, UsageError
from agent.wire.worker_settings import EngineSettings
from tests.unit.workers.tiny_gguf_models import about, generator, picture, projector


def model(context: int = 4096, *files: str) -> LlamaServerModel:
    """A token takes 1 KiB."""
    settings = {"context_length": context, "block_count": 1, "attention.head_count": 1, "embedding_length": 256}
    values = {"general.architecture": "x"} | {f"x.{name}": setting for name, setting in settings.items()}
    return LlamaServerModel(dict.fromkeys(("m", *files), 0), GgufHeader(values, ()), "generate")


def test_a_version_that_has_lost_a_part_is_refused(tmp_path: Path) -> None:
    generator(tmp_path / "m.gguf", part_tensors=30)
    projector(tmp_path / "p.gguf")
    with ExitStack() as stack:
        one, two, three, seeing = (stack.enter_context(path.open("rb")).fileno() for path in sorted(tmp_path.iterdir()))
        assert [*read_model([one, seeing, two, three]).files.values()] == [one, two, three, seeing]
        for files in ([one, seeing], [one], [one, two], [one, three, two], [seeing]):
            with pytest.raises(Malformed, match="does not name all parts"):
                read_model(files)


@pytest.mark.parametrize(
    ("context", "mib", "tokens"), [(4096, 100, 16_384), (4096, 2, 2048), (1 << 20, 100, 32_768), (4096, 0, 512)]
)
def test_the_cache_keeps_to_the_memory_for_texts(context: int, mib: int, tokens: int) -> None:
    found = model(context).environment("m", "/", EngineSettings("x", mib << 20, requests=4))
    assert (found["LLAMA_ARG_CTX_SIZE"], found["LLAMA_ARG_CACHE_RAM"]) == (f"{tokens}", "0")


def test_the_ram_cache_gets_the_rest_of_the_memory_for_texts() -> None:
    found = model(4096).environment("m", "/", EngineSettings("x", 100 << 20, requests=4), has_ram_cache=True)
    assert found["LLAMA_ARG_CACHE_RAM"] == "84"


@pytest.mark.process
def test_pictures_need_a_projector_and_must_be_in_the_request() -> None:
    request = {"messages": about(picture("red"))}
    model(1, PROJECTOR).prepare(request)
    with pytest.raises(UsageError, match="takes no images"):
        model().prepare(request)
    for url in ("https://example.org/a.png", "file:///a.png"):
        with pytest.raises(UsageError, match="fetches nothing"):
            model(1, PROJECTOR).prepare({"messages": about(url)})
    model().prepare({"messages": [{"content": "https://example.org"}, None, 3, {"type": []}]})


def test_a_request_for_another_task_is_told_the_right_path() -> None:
    with pytest.raises(UsageError, match="/v1/chat/completions"):
        model().prepare({"task": "embedding", "input": "text"})


def test_a_tool_that_is_forced_is_the_only_one_and_required() -> None:
    f, g = ({"type": "function", "function": {"name": name}} for name in "fg")
    model().prepare(request := {"tools": [f, g], "tool_choice": g})
    assert request == {"tools": [g], "tool_choice": "required"}
    for choice in (g, {}, {"type": "allowed_tools"}):
        with pytest.raises(UsageError, match="names no function"):
            model().prepare({"tools": [f, 3], "tool_choice": choice})


@pytest.mark.parametrize("name", ["echo", "dimensions", "return_documents"])
def test_a_parameter_that_the_server_would_ignore_is_refused(name: str) -> None:
    model().prepare({name: None})
    with pytest.raises(UsageError, match=f"{name} is not supported"):
        model().prepare({name: 1})


def test_truncation_is_refused_unless_it_is_switched_off() -> None:
    model().prepare({"truncate": "NONE", "truncation_direction": "Right", "max_tokens_per_doc": 0})
    for name in ("truncate_prompt_tokens", "max_tokens_per_doc"):
        with pytest.raises(UsageError, match=f"{name} is not supported"):
            model().prepare({"truncate": False, name: 8})


def test_the_repetition_penalty_gets_the_name_that_the_server_reads() -> None:
    model().prepare(request := {"repetition_penalty": 1.2})
    assert request == {"repeat_penalty": 1.2}
