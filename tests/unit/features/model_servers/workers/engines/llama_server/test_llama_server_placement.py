"""The output of a real llama-server whose GPU was Mesa's software device for Vulkan, and of one without a GPU."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest

from agent.features.model_servers.workers.engines.engine_process import EngineProcess
from agent.features.model_servers.workers.engines.llama_server.engine import LlamaServer
from agent.features.model_servers.workers.engines.llama_server.model import CONTEXT
from agent.features.model_servers.workers.engines.llama_server.placement import Placement
from agent.wire.membership_records import Device
from agent.wire.worker_settings import EngineSettings
from tests.llama_cpp_programs import program
from tests.unit.features.model_servers.workers.engines.llama_server.test_llama_server_engine import post
from tests.unit.workers.tiny_gguf_models import causal_encoder, generator

RECORDED = Path(__file__).parents[6] / "recorded" / "llama-server-9222"


@pytest.mark.parametrize(
    ("name", "device", "cause"),
    [
        ("all-layers", Device.GPU, ""),
        ("one-layer", Device.SPLIT, "1 of 2 layers are on the GPU: [serving.llama_server] options limit their number"),
        ("no-memory", Device.CPU, "the model does not fit the free memory of the GPU"),
    ],
)
def test_the_weights_count_and_not_the_dry_runs_before(name: str, device: Device, cause: str) -> None:
    placement = Placement()
    for line in (RECORDED / f"{name}.txt").read_text().splitlines():
        placement.read(line)
    assert (placement.device, placement.cause) == (device, cause)


@contextmanager
def started(path: Path, *options: str) -> Iterator[tuple[EngineProcess, dict[str, str]]]:
    """Yield a server at a site with a GPU, and its environment."""
    with path.open("rb") as file:
        engine = LlamaServer(
            EngineSettings(str(program()), 1 << 24, options=options), "tiny", [file.fileno()], path.parent
        )
        engine.is_given_gpu = True
        process = EngineProcess(engine)
        process.start()
        try:
            (server,) = (child for child in psutil.Process().children() if child.name() == "llama-server")
            yield process, server.environ()
        finally:
            process.stop()


@pytest.mark.process
@pytest.mark.timeout(900)
def test_a_server_without_a_gpu_says_so_and_logs_no_prompt(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    with started(generator(tmp_path / "m.gguf"), "--device", "none") as (process, environment):
        assert process.engine.placement.device is Device.CPU
        assert "uses no GPU" in process.engine.placement.cause
        assert CONTEXT in environment
        messages = [{"role": "user", "content": "confidential"}]
        assert post(process.server, "/chat/completions", messages=messages, max_tokens=2)[0] == 200
    log = capfd.readouterr().err
    assert "model buffer size" in log
    assert "confidential" not in log


@pytest.mark.process
@pytest.mark.timeout(900)
def test_llama_cpp_chooses_the_context_if_that_of_the_settings_does_not_fit(tmp_path: Path) -> None:
    with started(generator(tmp_path / "m.gguf"), "--fit-target", "100000000") as (process, environment):
        assert CONTEXT not in environment
        assert post(process.server, "/completions", prompt="a", max_tokens=2)[0] == 200


@pytest.mark.process
@pytest.mark.timeout(900)
def test_a_causal_model_embeds_a_long_text_in_small_steps(tmp_path: Path) -> None:
    model, found = causal_encoder(tmp_path / "e.gguf", 1024), []
    for options in ((), ("--batch-size", "1024", "--ubatch-size", "1024")):
        with started(model, *options) as (process, environment):
            assert "LLAMA_ARG_UBATCH" not in environment
            found.append(post(process.server, "/embeddings", input="abc" * 200)[1]["data"][0]["embedding"])
    assert found[0] == pytest.approx(found[1], abs=0.01)
