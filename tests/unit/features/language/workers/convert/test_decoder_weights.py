"""Weights and shapes of Hugging Face's folders and of GGUF files."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from agent.features.language.workers.convert.decoder_shape import NotSupported, OtherArchitecture
from agent.features.language.workers.convert.decoder_weights import read_folder, read_gguf
from tests.unit.workers.small_gguf import small_gguf

LLAMA: dict[str, Any] = {
    "architectures": ["LlamaForCausalLM"],
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "hidden_size": 256,
    "max_position_embeddings": 131072,
    "rms_norm_eps": 1e-5,
    "eos_token_id": [7, 8],
    "rope_theta": 500000.0,
    "rope_scaling": {
        "rope_type": "llama3",
        "factor": 32.0,
        "low_freq_factor": 1.0,
        "high_freq_factor": 4.0,
        "original_max_position_embeddings": 8192,
    },
}


def test_a_folder_with_several_files(tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text(json.dumps(LLAMA))
    for index, (kind, content) in enumerate((("BF16", b"\x80\x3f\x20\xc1"), ("F16", np.float16([2, 3]).tobytes()))):
        described = {"dtype": kind, "shape": [1, 2], "data_offsets": [0, 4]}
        header = json.dumps({"__metadata__": {}, f"model.layers.{index}.a": described}).encode()
        file = tmp_path / f"model-{index}.safetensors"
        file.write_bytes(len(header).to_bytes(8, "little") + header + content)
    found = read_folder(tmp_path)
    np.testing.assert_array_equal(found.tensors["model.layers.0.a"](), [[1, -10]])
    np.testing.assert_array_equal(found.tensors["model.layers.1.a"](), [[2, 3]])
    (tmp_path / "copy.safetensors").write_bytes(file.read_bytes())
    with pytest.raises(NotSupported, match=r"both hold model\.layers\.1\.a"):
        read_folder(tmp_path)


@pytest.mark.parametrize(
    ("more", "text"),
    [
        ({"architectures": ["OlmoForCausalLM"]}, "its architecture is OlmoForCausalLM"),
        ({"model_type": "granite"}, "of the type granite"),
        ({"quantization_config": {"bits": 4}}, "it has quantization_config"),
        ({"hidden_act": "mish"}, "its activation is mish"),
        ({"rope_scaling": {"type": "other"}}, "its positions are scaled by 'other'"),
    ],
)
def test_other_models_are_left_to_the_model_builder(tmp_path: Path, more: dict[str, Any], text: str) -> None:
    (tmp_path / "config.json").write_text(json.dumps(LLAMA | more))
    with pytest.raises(OtherArchitecture, match=text):
        read_folder(tmp_path)


def test_a_gguf_file_of_another_architecture_is_refused(tmp_path: Path) -> None:
    with pytest.raises(NotSupported, match="its architecture is gemma3; GGUF files of llama, "):
        read_gguf(small_gguf(tmp_path / "gemma3.gguf", "gemma3"))
