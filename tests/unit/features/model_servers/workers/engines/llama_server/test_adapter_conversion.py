"""Adapters of peft, converted and applied by the real llama-server, against peft on the same GGUF file."""

from contextlib import ExitStack
from functools import partial

import pytest
import torch
from peft import PeftModel

from agent.features.model_servers.workers.engines.engine import Adapter
from agent.features.model_servers.workers.engines.engine_process import EngineProcess
from agent.features.model_servers.workers.engines.llama_server.engine import LlamaServer
from agent.foundation.errors import AtollError
from agent.wire.worker_settings import EngineSettings
from tests.llama_cpp_programs import program
from tests.unit.features.model_servers.peft_folders import change_json, load_gguf, make_model, save_adapter
from tests.unit.features.model_servers.workers.engines.llama_server.test_llama_server_engine import post
from tests.unit.workers.tiny_gguf_models import generator

pytestmark = [pytest.mark.process, pytest.mark.timeout(900)]
PROMPT = [0, 70, 71, 80, 90, 75, 66]
VARIANTS = {
    "plain": {"lora_alpha": 2},
    "attention": {"target_modules": ["o_proj"], "lora_alpha": 16, "r": 16},
    "patterns": {"use_rslora": True, "lora_alpha": 1, "rank_pattern": {"o_proj": 8}, "alpha_pattern": {"down_proj": 3}},
}


def open_engine(stack, file, *options):
    settings = EngineSettings(str(program()), 1 << 24, requests=1, options=options)
    return LlamaServer(settings, "tiny", [stack.enter_context(file.open("rb")).fileno()], file.parent)


def ask(process, adapter, **more):
    """Return the log-probabilities of the likeliest next tokens."""
    request = {"prompt": PROMPT, "max_tokens": 1, "temperature": 0, "logprobs": 5, "cache_prompt": False, **more}
    process.engine.prepare(request, adapter)
    (token,) = post(process.server, "/completions", **request)[1]["choices"][0]["logprobs"]["content"]
    return {entry["id"]: entry["logprob"] for entry in token["top_logprobs"]}


def expect(model, tokens):
    with torch.no_grad():
        scores = model(torch.tensor([PROMPT])).logits[0, -1].log_softmax(-1)
    return {token: pytest.approx(float(scores[token]), abs=0.02) for token in tokens}


@pytest.mark.parametrize(("architecture", "config"), [("llama", {}), ("phi3", {"pad_token_id": 1})])
def test_each_request_gets_the_scores_of_its_own_adapter(architecture, config, tmp_path):
    load = partial(load_gguf, **config)
    file = generator(tmp_path / "m.gguf", architecture)
    torch.manual_seed(0)
    adapters = [Adapter(name, save_adapter(tmp_path / name, load(file), **lora), 4) for name, lora in VARIANTS.items()]
    with ExitStack() as stack:
        process = EngineProcess(open_engine(stack, file, "-ctk", "f32", "-ctv", "f32"))
        for adapter in adapters:
            process.engine.check_adapter(adapter)
        process.start(adapters)
        stack.callback(process.stop)
        of_base = ask(process, None, lora=[{"id": 0, "scale": 1.0}])
        assert of_base == expect(load(file), of_base)
        for adapter in adapters:
            found = ask(process, adapter, lora=[])
            assert found == expect(PeftModel.from_pretrained(load(file), adapter.folder), found), adapter.name
            assert found != expect(load(file), found)


@pytest.mark.parametrize(
    ("architecture", "model", "lora", "reason"),
    [
        ("llama", {"hidden_size": 32}, {}, "another base.*the base has 64 by 64"),
        ("llama", {"num_hidden_layers": 7}, {}, "another base.*no such layer"),
        ("llama", {}, {"use_dora": True}, "cannot apply its tensor.*magnitude"),
        ("llama", {}, {"target_modules": ["lm_head"]}, "cannot apply"),
        ("mamba", {}, {}, "not converted for the architecture 'mamba'"),
    ],
)
@pytest.mark.filterwarnings("ignore:Setting `save_embedding_layers`")
def test_an_adapter_that_would_be_applied_wrongly_is_refused(architecture, model, lora, reason, tmp_path):
    folder = save_adapter(tmp_path / "adapter", make_model(**model), **lora)
    with ExitStack() as stack, pytest.raises(AtollError, match=reason):
        open_engine(stack, generator(tmp_path / "m.gguf", architecture)).check_adapter(Adapter("a", folder, 4))


def test_adapters_are_refused_if_their_prompts_would_share_a_cache_or_their_scale_is_unclear(tmp_path):
    file, adapter = generator(tmp_path / "m.gguf", "llama"), Adapter("a", save_adapter(tmp_path / "adapter"), 4)
    with ExitStack() as stack:
        with pytest.raises(AtollError, match="RAM cache"):
            open_engine(stack, file, "--cache-ram", "100").check_adapter(adapter)
        change_json(adapter.folder / "adapter_config.json", alpha_pattern={"(a+)+b": 2})
        with pytest.raises(AtollError, match="alpha_pattern"):
            open_engine(stack, file).check_adapter(adapter)
