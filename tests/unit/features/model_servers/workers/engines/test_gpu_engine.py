"""The modules for vLLM and SGLang, with their stand-in in the real sandbox."""

import io
import json
import os
import tempfile
from contextlib import ExitStack, nullcontext
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import save_file

from agent.drivers.hardware.gpu_memory import GpuMemory
from agent.features.model_servers.drivers.model_archive import Description, write_archive
from agent.features.model_servers.logic.engine_capacity import EngineLoad
from agent.features.model_servers.workers.engines.engine import Adapter
from agent.features.model_servers.workers.engines.engine_process import EngineProcess
from agent.features.model_servers.workers.engines.sglang import Sglang, find_static_fraction
from agent.features.model_servers.workers.engines.vllm import Vllm
from agent.foundation.errors import ConfigError, Malformed, UsageError
from agent.wire.worker_settings import EngineSettings
from agent.workers.runtime.exceptions import LoadRefused
from tests.stand_in_engine import CONTEXT, install_stand_in

TYPES = {"vllm": Vllm, "sglang": Sglang}
GIB = 1 << 30
both = pytest.mark.parametrize("name", TYPES)


@pytest.fixture
def files(tmp_path):
    (tmp_path / "files").mkdir()
    return tmp_path / "files"


@pytest.fixture
def make(tmp_path, files):
    def make_engine(name, task="generate", weights=("model.safetensors",), **changes):
        program = str(install_stand_in(tmp_path / "installed", name))
        usual = {"engine": name, "gpus": ("0",), "adapters": 2, "cache_folder": str(tmp_path / "cache")}
        with tempfile.TemporaryFile() as archive, (tmp_path / "blob").open("wb") as blob:
            write_archive(archive, Description(weights=weights, task=task), {"config.json": io.BytesIO(b"{}")})
            archive.flush()
            descriptors = [archive.fileno(), *(blob.fileno() for _ in weights)]
            return TYPES[name](EngineSettings(program, **usual | changes), "base", descriptors, files)

    return make_engine


@pytest.fixture
def start():
    with ExitStack() as stack:

        def start_engine(engine, on_progress=lambda _: None):
            process = EngineProcess(engine, on_progress=on_progress)
            stack.callback(process.stop)
            process.start()
            return process.server

        yield start_engine


def test_transformers_in_an_engine_does_not_ask_the_hub_for_kernels(make, tmp_path, monkeypatch):
    """It does that only on a GPU, and then loads no model."""
    from transformers.integrations.hub_kernels import _kernels_enabled  # noqa: PLC0415 - it takes seconds

    monkeypatch.delenv("USE_HUB_KERNELS", raising=False)
    assert _kernels_enabled()
    monkeypatch.setattr(os, "environ", make("vllm").make_command(tmp_path, []).environment)
    assert not _kernels_enabled()


def write_adapter(files, rank=8, **config):
    folder = Path(tempfile.mkdtemp(dir=files))
    (folder / "adapter_config.json").write_text(json.dumps({"r": rank} | config))
    save_file({"model.q_proj.lora_B.weight": np.ones((2, 2), np.float32)}, folder / "adapter_model.safetensors")
    return Adapter(f"adapter{os.urandom(4).hex()}", folder, rank)


@both
def test_it_tells_its_progress_and_load_and_takes_each_change_of_an_adapter_twice(name, make, start, files):
    engine, progress = make(name), []
    server = start(engine, progress.append)
    assert "loading the weights (75 %)" in progress
    assert (engine.read_load(server), engine.context_tokens) == (EngineLoad(0, 0, 0.0), CONTEXT)
    adapter = write_adapter(files)
    for change, listed in 2 * [(engine.load_adapter, [adapter.name])] + 2 * [(engine.unload_adapter, [])]:
        change(server, adapter)
        assert server.models() == ("base", *listed)
    with pytest.raises(UsageError, match=r"does not load the adapter; LoRA .*rank 99"):
        engine.load_adapter(server, write_adapter(files, r=99))


@pytest.mark.parametrize(
    ("name", "failure"),
    [
        ("vllm", "config/vllm.py ValueError: LoRA is not supported for GPT2LMHeadModel"),
        ("vllm", "lora_model_runner_mixin.py ValueError: MambaForCausalLM does not support LoRA yet."),
        ("sglang", "sglang/srt/lora/utils.py NotImplementedError: get_hidden_dim not implemented for c_attn"),
    ],
)
def test_an_architecture_without_adapters_is_served(name, failure, make, start, files):
    engine = make(name, variables=(f"STAND_IN_FAILURE={failure}",))
    server = start(engine)
    with pytest.raises(UsageError, match=r"applies no adapters to its base; \w+Error: "):
        engine.load_adapter(server, write_adapter(files))


@pytest.mark.parametrize(
    "failure",
    [
        "lora_model_runner_mixin.py RuntimeError: NCCL error: unhandled system error",
        "vllm/lora/layers/base_linear.py torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 2.00 GiB.",
    ],
)
def test_a_start_that_fails_for_another_reason_keeps_the_adapters(failure, make, start):
    engine = make("vllm", variables=(f"STAND_IN_FAILURE={failure}",))
    with pytest.raises(LoadRefused, match=failure.split()[1]):
        start(engine)
    assert engine.has_lora


@both
def test_a_failed_start_names_the_error_of_the_child(name, make, start):
    with pytest.raises(LoadRefused, match="RuntimeError: Cannot find any model weights"):
        start(make(name, weights=()))


@both
def test_no_message_gets_a_role_that_the_template_would_leave_out(name, make):
    engine = make(name)
    (engine.model_folder / "tokenizer_config.json").write_text(json.dumps({"chat_template": "role == 'User'"}))
    (engine.model_folder / "chat_template.jinja").write_text("{% if role == 'ipython' %}")  # it replaces that one
    request = {"messages": [{"role": role, "content": "a"} for role in ("developer", "function", "ipython")]}
    engine.prepare(request, None)
    assert [message["role"] for message in request["messages"]] == ["system", "tool", "ipython"]
    with pytest.raises(UsageError, match="has the role 'User'"):
        engine.prepare({"messages": [{"role": "User", "content": "a"}]}, None)


@pytest.mark.parametrize("more", [{"documents": [{"text": "a"}]}, {"response_format": {"type": "json_object"}}])
def test_vllm_gets_nothing_that_would_not_have_its_effect(more, make):
    with pytest.raises(UsageError, match=next(iter(more))):
        make("vllm").prepare({"messages": [{"role": "assistant", "content": '{"claim":'}]} | more, None)


def test_a_damaged_file_of_settings_is_named(make):
    engine = make("vllm")
    (engine.model_folder / "generation_config.json").write_text("[")
    with pytest.raises(Malformed, match=r"generation_config\.json is no JSON object"):
        engine.read_settings("generation_config.json")


def test_an_error_from_which_it_recovers_is_not_the_cause(make):
    lines = [
        "ModuleNotFoundError: No module named 'deep_gemm'",
        "(APIServer pid=7) pydantic_core._pydantic_core.ValidationError: 1 validation error for ModelConfig",
        "(APIServer pid=7)   Value error, Unknown quantization method: int3.",
    ]
    assert make("vllm").find_cause(lines).endswith("for ModelConfig Value error, Unknown quantization method: int3.")


@both
@pytest.mark.parametrize(
    "option", ["--api-key=k", "--api_key", "--data-parallel-size", "--tensor-par", "--trust-remote-code", "--config"]
)
def test_an_operator_cannot_contradict_the_site(name, option, make):
    with pytest.raises(ConfigError, match=rf"\[engines.{name}\] has the option --[a-z-]+;"):
        make(name, options=("--dtype", "half", option))


@both
def test_an_operators_options_come_last_but_for_the_address(name, make):
    arguments = make(name, options=("--seed", "-1")).list_arguments(Path("/s"))
    address = ["--uds", "/s"] if name == "vllm" else ["--host", "127.0.0.1", "--port", "30000"]
    assert arguments[arguments.index("--seed") :] == ["--seed", "-1", *address]


@pytest.mark.parametrize("config", [{"use_rslora": True}, {"rank_pattern": {"q_proj": 4}}, {"alpha_pattern": {"v": 1}}])
def test_sglang_gets_no_adapter_that_it_would_scale_wrongly(config, make, files):
    engine = make("sglang")
    engine.check_adapter(write_adapter(files, use_rslora=False, rank_pattern={}))
    with pytest.raises(UsageError, match=f"it ignores {next(iter(config))}"):
        engine.check_adapter(write_adapter(files, **config))


@pytest.mark.parametrize(
    ("modules", "is_refused"),
    [(["v_proj"], True), (["q_proj", "v_proj"], False), (["up_proj"], False), (["gate_up_proj"], False)],
)
def test_sglang_gets_no_adapter_that_it_would_partly_ignore(modules, is_refused, make, files):
    engine, adapter, ones = make("sglang"), write_adapter(files), np.ones((2, 2), np.float32)
    save_file({f"model.layers.0.{name}_proj.weight": ones for name in ("q", "v", "up")}, engine.weight_files[0])
    changes = {f"model.layers.0.{module}.lora_B.weight": ones for module in modules}
    save_file(changes, adapter.folder / "adapter_model.safetensors")
    with pytest.raises(UsageError, match="v_proj only beside one of q_proj") if is_refused else nullcontext():
        engine.check_adapter(adapter)


def test_an_adapter_that_has_trained_the_vision_tower_is_refused(make, files):
    adapter, name = write_adapter(files), "base_model.model.model.vision_tower.layers.0.q_proj.lora_B.weight"
    save_file({name: np.zeros((2, 2), np.float32)}, adapter.folder / "adapter_model.safetensors")
    engine = make("vllm")
    engine.check_adapter(adapter)
    save_file({name: np.eye(2, dtype=np.float32)}, adapter.folder / "adapter_model.safetensors")
    with pytest.raises(UsageError, match="reads images"):
        engine.check_adapter(adapter)


def test_sglang_embeds_without_the_cache_that_it_would_not_salt(make):
    assert "--disable-radix-cache" in make("sglang", "embedding").list_arguments(Path("/s"))


@pytest.mark.parametrize("free_gib", [80, 45])
def test_sglang_gets_the_same_memory_beside_another_model(free_gib):
    fraction = find_static_fraction(0.4, [GpuMemory(free_gib * GIB, 80 * GIB)])
    assert fraction * (free_gib - 0.5) == pytest.approx(0.4 * 80 - 1.5, abs=0.1)
