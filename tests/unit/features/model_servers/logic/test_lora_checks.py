"""Adapters of the real peft against bases of the real transformers and gguf."""

import json

import pytest

from agent.cli.models.folder_files import read_tensors
from agent.features.model_servers.drivers.gguf_header import read_header
from agent.features.model_servers.logic.base_outlines import list_base_names, outline_folder, outline_gguf
from agent.features.model_servers.logic.lora_checks import check_adapter, check_base_name, check_shapes
from agent.foundation.errors import UsageError
from tests.unit.features.model_servers.peft_folders import make_model, save_adapter
from tests.unit.workers.tiny_gguf_models import generator

pytestmark = pytest.mark.slow


def read_adapter(folder):
    config = json.loads((folder / "adapter_config.json").read_text())
    tensors = read_tensors(folder / "adapter_model.safetensors")
    return config, check_adapter(config, {name: tensor.shape for name, tensor in tensors.items()})


def outline_of(model, change=lambda name, shape: (name, "F32", shape)):
    stored = (change(name, tuple(tensor.shape)) for name, tensor in model.state_dict().items())
    return outline_folder(model.config.to_dict(), (), {name: (dtype, shape) for name, dtype, shape in stored})


def outline_of_gguf(path):
    with path.open("rb") as file:
        header = read_header(file.fileno())
    return outline_gguf(header.architecture, (), dict(zip(header.tensors, header.shapes, strict=True)))


@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize(
    ("lora", "told"),
    [
        ({"use_dora": True}, "DoRA"),
        ({"modules_to_save": ["norm"]}, "whole modules"),
        ({"bias": "all"}, "biases"),
        ({"trainable_token_indices": [3]}, "embeddings of tokens"),
        ({"target_modules": ["q_proj", "embed_tokens"]}, "embeddings or the output layer"),
        ({"target_modules": ["q_proj", "lm_head"]}, "embeddings or the output layer"),
        ({"init_lora_weights": "pissa"}, "'pissa' has changed"),
        ({"layer_replication": [[0, 4], [2, 4]]}, "repeats layers"),
        ({"alora_invocation_tokens": [3]}, "after certain tokens"),
        ({"task_type": "FEATURE_EXTRACTION"}, "task_type"),
    ],
)
def test_what_engines_would_ignore_is_refused(tmp_path, lora, told):
    with pytest.raises(UsageError, match=f"{told}.*merge"):
        read_adapter(save_adapter(tmp_path, **lora))


@pytest.mark.parametrize(
    ("base", "lora", "told"),
    [
        ({}, {}, ""),
        ({}, {"use_rslora": True, "rank_pattern": {"q_proj": 8}, "alpha_pattern": {"v_proj": 3}}, ""),
        ({}, {"target_modules": ["q_proj"], "layers_to_transform": [0, 1]}, ""),
        ({}, {"target_modules": r".*\.[01]\.self_attn\.q_proj"}, ""),
        ({"hidden_size": 128}, {}, "has 64 inputs and 128 outputs, and that of the base has 64 and 64"),
        ({"num_key_value_heads": 1}, {}, "k_proj has 64 inputs and 32 outputs"),
        ({"num_hidden_layers": 7}, {}, "it has 7 layers, and the base has 6"),
        ({"num_hidden_layers": 5}, {}, "it has 5 layers, and the base has 6"),
        ({"num_hidden_layers": 5}, {"target_modules": ["q_proj"]}, "it has 5 layers, and the base has 6"),
        ({"architecture": "phi3"}, {}, "gate_up_proj, which the architecture llama does not have"),
    ],
)
def test_the_shapes_must_be_those_of_the_base_in_either_format(tmp_path, base, lora, told):
    config, modules = read_adapter(save_adapter(tmp_path, make_model(**base), **lora))
    for outline in (outline_of(make_model()), outline_of_gguf(generator(tmp_path / "base.gguf", "llama"))):
        if told:
            with pytest.raises(UsageError, match=told):
                check_shapes(config, modules, "base:1", outline)
        else:
            assert check_shapes(config, modules, "base:1", outline)


@pytest.mark.filterwarnings("ignore:fan_in_fan_out")
@pytest.mark.parametrize("architecture", ["gpt2", "qwen3", "phi3"])
def test_an_adapter_fits_its_own_base(tmp_path, architecture):
    outline = outline_of(make_model(architecture))
    assert check_shapes(*read_adapter(save_adapter(tmp_path, make_model(architecture))), "base:1", outline)


def test_hidden_shapes_are_neither_refused_nor_called_right(tmp_path):
    def pack_as_awq(name, shape):
        is_packed = name.endswith("proj.weight")
        return (
            (name.replace(".weight", ".qweight"), "I32", (shape[1], shape[0] // 8))
            if is_packed
            else (name, "F16", shape)
        )

    packed = outline_of(make_model(), pack_as_awq)
    assert not check_shapes(*read_adapter(save_adapter(tmp_path / "right")), "base:1", packed)
    with pytest.raises(UsageError, match="128 outputs"):
        check_shapes(*read_adapter(save_adapter(tmp_path / "wide", make_model(hidden_size=128))), "base:1", packed)
    fused = outline_of_gguf(generator(tmp_path / "base.gguf", "phi3"))
    assert not check_shapes(*read_adapter(save_adapter(tmp_path / "phi3", make_model("phi3"))), "base:1", fused)


SMOL = "HuggingFaceTB/SmolLM2-135M"


@pytest.mark.parametrize(
    ("stated", "source", "own_names", "outcome"),
    [
        (SMOL, f"hf:{SMOL}@1f", ["x"], True),
        (SMOL, f"hf:{SMOL}-Instruct@1f", ["x"], UsageError),
        (f"{SMOL}-Instruct", f"hf:{SMOL}@1f", ["x"], UsageError),
        (f"{SMOL}-Instruct", "hf:bartowski/SmolLM2-135M-Instruct-GGUF@1f/a-Q4_K_M.gguf", ["x"], True),
        (f"{SMOL}-Instruct", None, ["SmolLM2-135M-Instruct-Q4_K_M.gguf", "Smollm2 135M 8k Lc100K Mix1 Ep2"], True),
        (SMOL, None, ["SmolLM2-135M-Instruct-f16.gguf", "SmolLM2 135M"], UsageError),
        (SMOL, None, ["model.gguf", "SmolLM2 135M Instruct"], UsageError),
        (SMOL, None, ["model.gguf", "SmolLM2 135M"], True),
        ("unsloth/Meta-Llama-3.1-8B-bnb-4bit", "hf:meta-llama/Llama-3.1-8B@1f", [], True),
        ("Qwen/Qwen2.5-7B-Instruct", "hf:Qwen/Qwen2.5-7B-Instruct-GPTQ-Int4@1f", [], True),
        ("Qwen/Qwen2-7B", "hf:Qwen/Qwen2.5-7B@1f", [], UsageError),
        ("/cache/hub/models--HuggingFaceTB--SmolLM2-135M/snapshots/1f", f"hf:{SMOL}-Instruct@1f", [], UsageError),
        ("C:\\models\\SmolLM2-135M\\", f"hf:{SMOL}@1f", [], True),
        ("/data/base", f"hf:{SMOL}@1f", [], False),
        ("acme/support", f"hf:{SMOL}@1f", [], UsageError),
        ("/data/model", None, ["model.gguf"], False),
        (SMOL, None, ["checkpoint"], False),
        (None, f"hf:{SMOL}@1f", [], False),
    ],
)
def test_the_name_tells_models_with_the_same_shapes_apart(stated, source, own_names, outcome):
    given = {"base_model_name_or_path": stated}, "base:1", list_base_names(source, *own_names)
    if outcome is UsageError:
        with pytest.raises(UsageError, match="--ignore-base-name"):
            check_base_name(*given)
    else:
        assert check_base_name(*given) is outcome
