"""What onnxruntime-genai's model builder converts gives the scores that transformers gives."""

import json
import re
from importlib.metadata import files, packages_distributions
from pathlib import Path

import pytest

from agent.features.language.cli.language_conversion import converted, is_language_model
from agent.features.language.workers.comparison.conversion_check import verdict
from agent.features.language.workers.comparison.conversion_findings import ComparisonRequest
from agent.features.language.workers.convert.model_builder import main
from agent.features.language.workers.convert.weight_rounding import BITS
from agent.logic.serving.onnx.metadata_props import read_notes
from tests.unit.features.language.workers.convert.test_decoder_export import check, load
from tests.unit.workers.tiny_generators import SIZES, add_tokenizer, scores_of, tiny_generator

pytestmark = pytest.mark.slow

SEEING = {
    "hidden_size": 32,
    "intermediate_size": 32,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "image_size": 28,
    "patch_size": 14,
}
MODELS = {
    "granite": {"attention_multiplier": 0.2, "residual_multiplier": 0.5, "embedding_multiplier": 2.0},
    "mistral3": {
        "text_config": SIZES | {"model_type": "mistral", "head_dim": 16, "sliding_window": None},
        "vision_config": SEEING,
    },
    "ernie4_5": {"head_dim": 16},
    "gemma": {"head_dim": 16},
    "hunyuan_v1_dense": {"head_dim": 16},
    "nemotron": {"hidden_size": 128},
    "phi": {"hidden_size": 128},
}


def test_every_architecture_that_the_builder_lists_is_given_to_it(tmp_path: Path) -> None:
    package = packages_distributions()["onnxruntime_genai"][0]
    source = next(file for file in files(package) if file.match("models/builder.py")).read_text()
    listed = {*re.findall(r'architectures\[0\] == "(\w+)"', source)}
    assert len(listed) > 30
    (tmp_path / "model.safetensors").touch()
    for name in listed:
        is_speech = name.startswith("Whisper")
        config = {"architectures": [name], "is_encoder_decoder": is_speech}
        (tmp_path / "config.json").write_text(json.dumps(config))
        assert is_language_model(tmp_path) != is_speech, name


@pytest.mark.parametrize("kind", MODELS)
def test_scores_are_those_of_transformers(tmp_path: Path, kind: str) -> None:
    tiny_generator(tmp_path, kind, is_rounded=False, **MODELS[kind])
    add_tokenizer(tmp_path)
    main(tmp_path, tmp_path / "made", "fp32")
    check(load(tmp_path / "made"), scores_of(tmp_path), 0.001)


def test_each_precision_has_its_size_and_its_accuracy(tmp_path: Path) -> None:
    tiny_generator(tmp_path, "granite", is_rounded=False, **MODELS["granite"])
    add_tokenizer(tmp_path)
    sizes = []
    for precision, most in zip(BITS, (0.7, 0.1, 0.004, 1e-4), strict=True):
        main(tmp_path, tmp_path / precision, precision)
        check(load(tmp_path / precision), scores_of(tmp_path), most)
        sizes.append(sum(path.stat().st_size for path in (tmp_path / precision).glob("model.onnx*")))
    assert sizes == sorted({*sizes})


@pytest.mark.usefixtures("forks")
def test_the_comparison_finds_that_the_builder_computes_olmo_wrongly(tmp_path: Path) -> None:
    tiny_generator(tmp_path, "olmo")
    add_tokenizer(tmp_path)
    main(tmp_path, tmp_path / "made", "int8")
    with converted(tmp_path / "made") as (graph, _):
        notes = read_notes(graph.content.read())
    order = ComparisonRequest(str(tmp_path), str(tmp_path / "made/model.onnx"), dict(notes), is_own_rounding=False)
    assert " ".join(verdict(order)).startswith("wrong its scores differ")


@pytest.mark.timeout(600)  # two processes import PyTorch
@pytest.mark.usefixtures("forks")
def test_a_push_hands_over_to_the_builder_and_compares_the_result(tmp_path: Path) -> None:
    tiny_generator(tmp_path, "mistral3", is_rounded=False, **MODELS["mistral3"])
    add_tokenizer(tmp_path)
    said = []
    with converted(tmp_path, said.append) as (_, weights):
        assert weights.bytes
    assert re.match(r"compared with transformers: .* to 8 bits", said[0])
