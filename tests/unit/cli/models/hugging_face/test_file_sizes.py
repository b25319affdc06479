"""What cannot be published is refused by its listed size, and what a conversion makes small enough is not."""

import json
import sys
from contextlib import nullcontext
from types import SimpleNamespace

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
        (AS_IS, {"m-F16.gguf": 274}, {}, True),
        (AS_IS, {"m-F16.gguf": 275}, {}, False),
        (CONVERTED, {"m-F16.gguf": 275}, {}, True),
        (CONVERTED, {"m-671B-Q4_K_M.gguf": 400}, {}, False),
        (CONVERTED, {"m.Q8_0.gguf": 700}, {}, False),
        (CONVERTED, {"F16-00001-of-00002.gguf": 1, "F16-00002-of-00002.gguf": 275}, {}, False),
        (AS_IS, {f"m-{at:05}-of-00240.gguf": 1 for at in range(240)}, {}, False),
        (AS_IS, {"m.onnx": 1, "m.onnx_data": 274}, {}, True),
        (AS_IS, {"m.onnx": 1, "m.onnx_data": 275}, {}, False),
        (AS_IS, {"m.onnx": 3}, {}, False),
        (AS_IS, {"m.zip": 275}, {}, False),
        (AS_IS, {"a.safetensors": 70, "b.safetensors": 70}, LLAMA, True),
        (AS_IS, {"a.safetensors": 250, "b.safetensors": 200}, LLAMA, True),
        (AS_IS, {"a.safetensors": 260, "b.safetensors": 260}, LLAMA, False),
        (SizeCheck(precision="float16"), {"a.safetensors": 140, "b.safetensors": 140}, LLAMA, False),
        (AS_IS, {"model.safetensors": 137}, CLASSIFIER, True),
        (AS_IS, {"model.safetensors": 138}, CLASSIFIER, False),
        (SizeCheck(is_base=True), {"a.safetensors": 70, "b.safetensors": 70}, LLAMA, True),
        (SizeCheck(is_base=True), {"a.safetensors": 140, "b.safetensors": 140}, LLAMA, False),
    ],
)
def test_only_files_that_could_be_published_pass(tmp_path, monkeypatch, use, gigabytes, config, fits):
    monkeypatch.setattr("psutil.virtual_memory", lambda: SimpleNamespace(total=512 * 10**9))
    (tmp_path / "config.json").write_text(json.dumps(config))
    with nullcontext() if fits else pytest.raises(UsageError, match=r"too large|too many parts"):
        use.check({tmp_path / name: size * 10**9 for name, size in gigabytes.items()}, tmp_path)
