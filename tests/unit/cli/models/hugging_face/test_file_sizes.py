"""What cannot be published is refused by its listed size, and what a conversion makes small enough is not."""

import json
import sys
from contextlib import nullcontext

import pytest

from agent.cli.models.hugging_face.file_sizes import SizeCheck
from agent.foundation.errors import UsageError

AS_IS, CONVERTED = SizeCheck(), SizeCheck(converts_gguf=lambda: True)
LLAMA = {"architectures": ["LlamaForCausalLM"], "torch_dtype": "bfloat16"}
CLASSIFIER = {"architectures": ["ViTForImageClassification"], "dtype": "float16"}


@pytest.mark.parametrize(("config", "module"), [(LLAMA, "onnx"), (CLASSIFIER, "transformers")])
def test_no_weights_are_fetched_that_cannot_be_converted_here(tmp_path, monkeypatch, config, module):
    monkeypatch.setitem(sys.modules, module, None)
    (tmp_path / "config.json").write_text(json.dumps(config))
    weights = {tmp_path / "model.safetensors": 0}
    with pytest.raises(UsageError, match=f"packages are missing: {module}"):
        AS_IS.check(weights, tmp_path)
    AS_IS.check(weights | {tmp_path / "onnx/model.onnx": 0}, tmp_path)


@pytest.mark.parametrize(
    ("use", "gigabytes", "config", "fits"),
    [
        (AS_IS, {"m-Q4_K_M.gguf": 17}, {}, True),
        (AS_IS, {"m-F16.gguf": 29}, {}, False),
        (CONVERTED, {"m-F16.gguf": 29}, {}, True),
        (CONVERTED, {"m-32B-Q4_K_M.gguf": 20}, {}, False),
        (CONVERTED, {"m.Q8_0.gguf": 75}, {}, False),
        (CONVERTED, {"F16-00001-of-00002.gguf": 1, "F16-00002-of-00002.gguf": 29}, {}, False),
        (AS_IS, {f"m-{at:05}-of-00064.gguf": 1 for at in range(64)}, {}, False),
        (AS_IS, {"m.onnx": 1, "m.onnx_data": 17}, {}, True),
        (AS_IS, {"m.onnx": 1, "m.onnx_data": 18}, {}, False),
        (AS_IS, {"m.onnx": 3}, {}, False),
        (AS_IS, {"m.zip": 18}, {}, False),
        (AS_IS, {"a.safetensors": 28, "b.safetensors": 28}, LLAMA, True),
        (SizeCheck(precision="int8"), {"a.safetensors": 28, "b.safetensors": 28}, LLAMA, False),
        (AS_IS, {"a.safetensors": 70, "b.safetensors": 70}, LLAMA, False),
        (AS_IS, {"model.safetensors": 8}, CLASSIFIER, True),
        (AS_IS, {"model.safetensors": 9}, CLASSIFIER, False),
        (SizeCheck(is_base=True), {"a.safetensors": 5, "b.safetensors": 4}, LLAMA, False),
    ],
)
def test_only_files_that_could_be_published_pass(tmp_path, use, gigabytes, config, fits):
    (tmp_path / "config.json").write_text(json.dumps(config))
    with nullcontext() if fits else pytest.raises(UsageError, match=r"too large|too many parts"):
        use.check({tmp_path / name: size * 10**9 for name, size in gigabytes.items()}, tmp_path)
