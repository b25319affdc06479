"""Of a repository, only the files are fetched that the push reads."""

import json
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest

from agent.cli.models.hugging_face.needed_files import fetch_base, fetch_needed, find_tagged, split_tag
from agent.features.model_servers.cli.gguf_download import projector_for
from agent.foundation.errors import UsageError

BESIDES = dict.fromkeys(
    (
        "README.md",
        "pytorch_model.bin",
        "tf_model.h5",
        "modeling.py",
        "trainer_state.json",
        "onnx/model_O3.onnx",
        "onnx/model_int8.onnx",
        "openvino/config.json",
        "consolidated.safetensors",
        "checkpoint-9/model.safetensors",
    )
)
PARTS = [f"Q8/m-0000{at}-of-00002.gguf" for at in (1, 2)]
GGUF = dict.fromkeys(("m-Q4.gguf", *PARTS))


def model(architecture: str, *names: str, **config: Any) -> dict[str, Any]:
    return {"config.json": {"architectures": [architecture], **config}, **dict.fromkeys(names)}


def fetched(folder: Path, files: dict[str, Any], wanted: str = "", choose=fetch_needed) -> tuple[str, set[str]]:
    def fetch(names: Iterable[str]) -> None:
        for name in names:
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_text(json.dumps(files[name] or {}))

    path = choose(files.keys(), wanted, fetch, folder)
    there = {str(entry.relative_to(folder)) for entry in folder.rglob("*") if entry.is_file()}
    return str(path.relative_to(folder)), there


@pytest.mark.parametrize(
    "needed",
    [
        model("ViTForImageClassification", "model.safetensors", "preprocessor_config.json"),
        model("Wav2Vec2ForCTC", "model.safetensors", "vocab.json"),
        {"config.json": {"architecture": "resnet18", "pretrained_cfg": {}}, "model.safetensors": None},
        model("BertForTokenClassification", "model.safetensors", "vocab.txt", "tokenizer_config.json"),
        model(
            "LlamaForCausalLM",
            "a.safetensors",
            "b.safetensors",
            "chat_template.jinja",
            "additional_chat_templates/tool_use.jinja",
        )
        | {"model.safetensors.index.json": {"weight_map": {"x": "a.safetensors", "y": "b.safetensors"}}},
        model(
            "BertModel",
            "model.safetensors",
            "onnx/model.onnx",
            "onnx/model.onnx_data",
            "1_Pooling/config.json",
            "2_Dense/model.safetensors",
        )
        | {
            "modules.json": [
                {"path": path, "type": f"sentence_transformers.models.{kind}"}
                for path, kind in (("", "Transformer"), ("1_Pooling", "Pooling"), ("2_Dense", "Dense"))
            ]
        },
        model("BertModel", "onnx/model.onnx", model_type="bert"),
        dict.fromkeys(("genai_config.json", "model.onnx", "model.onnx.data", "tokenizer.json")),
    ],
)
def test_a_model_comes_in_one_format_and_without_code(tmp_path: Path, needed: dict) -> None:
    assert fetched(tmp_path / "a", needed | BESIDES) == (".", {*needed})
    below = {f"small/{name}": content for name, content in needed.items()}
    assert fetched(tmp_path / "b", below | BESIDES, "small") == ("small", {*below})


@pytest.mark.parametrize(
    ("files", "wanted", "found"),
    [
        (GGUF, "m-Q4.gguf", ["m-Q4.gguf"]),
        (GGUF, PARTS[1], PARTS),
        (GGUF, "Q8", PARTS),
        (dict.fromkeys(("README.md", "m.onnx", "m.onnx.data")), "", ["m.onnx", "m.onnx.data"]),
    ],
)
def test_a_single_file_comes_with_its_other_parts(tmp_path: Path, files: dict, wanted: str, found: list[str]) -> None:
    assert fetched(tmp_path, files, wanted) == (found[0], {*found})


def test_a_base_for_training_may_have_any_architecture(tmp_path: Path) -> None:
    needed = model("T5ForConditionalGeneration", "model.safetensors", "spiece.model")
    assert fetched(tmp_path / "a", needed | BESIDES, choose=fetch_base) == (".", {*needed})
    with pytest.raises(UsageError, match=r"has no config\.json with model\.safetensors"):
        fetched(tmp_path / "b", model("BertModel") | BESIDES, choose=fetch_base)


def test_one_projector_is_chosen_for_a_gguf_model(tmp_path: Path) -> None:
    projectors = ["mmproj-BF16.gguf", "mmproj-F16.gguf", "mmproj-F32.gguf", "Q8/mmproj-Q8.gguf"]
    names = [*GGUF, *projectors]
    assert projector_for("m-Q4.gguf", names) == "mmproj-F16.gguf"
    assert projector_for(PARTS[0], names) == "Q8/mmproj-Q8.gguf"
    assert projector_for("m-Q4.gguf", GGUF) == projector_for("m.onnx", names) == ""
    assert fetched(tmp_path, dict.fromkeys(["m.gguf", *projectors])) == ("m.gguf", {"m.gguf"})


@pytest.mark.parametrize(
    ("files", "wanted", "told"),
    [
        (GGUF | model("LlamaForCausalLM"), "", f"several models; it has {PARTS[0]}, m-Q4.gguf; name one"),
        (GGUF, "m-Q5.gguf", "there is no .*m-Q5.gguf; it has Q8"),
        ({"serve.py": None}, "serve.py", "read it before you push it"),
        (
            model("T5ForConditionalGeneration", "model.safetensors", is_encoder_decoder=True),
            "",
            "architecture T5ForConditionalGeneration fits no pipeline",
        ),
        ({"config.json": {"architecture": "resnet18"}, "model.safetensors": None}, "", "names no architecture"),
        (model("ViTForImageClassification", "pytorch_model.bin"), "", "no model.safetensors"),
    ],
)
def test_no_weights_are_fetched_for_what_cannot_be_pushed(tmp_path: Path, files: dict, wanted: str, told: str) -> None:
    with pytest.raises(UsageError, match=told):
        fetched(tmp_path, files, wanted)
    assert {path.name for path in tmp_path.iterdir()} <= {"config.json"}


QUANTIZED = ("m-Q4_K_M.gguf", "m-IQ4_K_M.gguf", "m.f16.gguf", "m-bf16.gguf", "mmproj-f16.gguf", *PARTS)


@pytest.mark.parametrize(
    ("tag", "file"),
    [
        ("q4_k_m", "m-Q4_K_M.gguf"),
        ("latest", "m-Q4_K_M.gguf"),
        ("F16", "m.f16.gguf"),
        ("m-bf16.gguf", "m-bf16.gguf"),
        ("m", PARTS[0]),
    ],
)
def test_a_tag_selects_a_gguf_file(tag, file):
    assert split_tag(f"hf:a/b:{tag}@v1") == ("hf:a/b@v1", tag)
    assert find_tagged(QUANTIZED, tag, Path("b")) == file


def test_a_tag_is_never_guessed():
    with pytest.raises(UsageError, match="no GGUF file for the tag K_M"):
        find_tagged(QUANTIZED, "K_M", Path("b"))
    with pytest.raises(UsageError, match="several GGUF files"):
        find_tagged(("a-Q8_0.gguf", "b-Q8_0.gguf"), "Q8_0", Path("b"))
