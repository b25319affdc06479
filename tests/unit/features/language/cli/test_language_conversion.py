"""Folders with language models, and what is added to their graph."""

import json
from pathlib import Path

import pytest

from agent.drivers.processes import converter_process
from agent.features.language.cli import language_conversion
from agent.features.language.cli.language_conversion import converted, is_language_model
from agent.features.language.logic.attention_window import BEYOND_WINDOW
from agent.foundation.errors import UsageError
from agent.logic.serving.onnx.metadata_props import read_notes
from agent.workers.runtime.exceptions import LoadRefused
from agent.workers.runtime.session import ModelSession
from agent.workers.runtime.smoke_tests import check_golden
from tests.unit.workers.small_decoder import END, SIZE, TEMPLATE, language_folder, small_decoder

HEADER = b'{"__metadata__": {}, "a": {"dtype": "F32", "shape": [1], "data_offsets": [0, 4]}}'
WEIGHTS = len(HEADER).to_bytes(8, "little") + HEADER + bytes(4)


@pytest.fixture
def original(tmp_path: Path) -> Path:
    """A folder as Hugging Face has it, without real weights."""
    config = {"architectures": ["LlamaForCausalLM"], "num_hidden_layers": 2}
    (tmp_path / "config.json").write_text(json.dumps(config))
    (tmp_path / "model.safetensors").write_bytes(WEIGHTS)
    return tmp_path


def test_a_converted_folder_gets_what_a_site_needs(tmp_path: Path) -> None:
    folder = language_folder(tmp_path / "small")
    (folder / "model.onnx.data").write_bytes(b"weights")
    assert is_language_model(folder)
    said = []
    with converted(folder, said.append) as (graph, weights):
        content = graph.content.read()
        assert (len(content), weights.content.read()) == (graph.bytes, b"weights")
    assert "the model is not compared" in said[0]
    with pytest.raises(UsageError, match="has converted it already"), converted(folder, None, "int4"):
        pass
    notes = read_notes(content)
    assert notes["atoll.language.chat_template"] == TEMPLATE
    settings = json.loads(notes["atoll.language.settings"])
    assert (settings["eos"], settings["head_size"], settings["context"]) == ([0, END], SIZE, 1024)
    assert settings["special"]["eos_token"] == "<|end|>"
    assert settings["defaults"] == {}
    recommended = {"eos_token_id": [7], "temperature": 0.6, "top_p": None, "top_k": 20, "min_p": 0.1, "do_sample": True}
    (folder / "generation_config.json").write_text(json.dumps(recommended))
    with converted(folder) as (graph, _):
        settings = json.loads(read_notes(graph.content.read())["atoll.language.settings"])
    assert settings["eos"] == [0, 7, END]
    assert settings["defaults"] == {"temperature": 0.6, "top_k": 20}
    (folder / "generation_config.json").write_text('{"temperature": "hot"}')
    with pytest.raises(UsageError, match=r"generation_config\.json of the model is wrong; temp"), converted(folder):
        pass
    (folder / "generation_config.json").write_text('{"eos_token_id": [7,')
    with pytest.raises(UsageError, match=r"generation_config\.json cannot be read"), converted(folder):
        pass
    (folder / "generation_config.json").unlink()
    (folder / "tokenizer.json").unlink()
    with pytest.raises(UsageError, match=r"has no tokenizer\.json"), converted(folder):
        pass


@pytest.mark.parametrize(
    ("config", "window", "context", "told"),
    [
        ({"sliding_window": 600}, 600, 1024, ""),
        ({"sliding_window": 600, "model_type": "qwen2"}, -1, 1024, ""),
        ({"sliding_window": 600, "model_type": "mistral"}, -1, 600, "has left out its sliding window"),
        ({"rope_scaling": {"long_factor": []}, "original_max_position_embeddings": 700}, -1, 700, "LongRoPE"),
    ],
)
@pytest.mark.usefixtures("forks")
def test_texts_are_limited_to_what_the_builders_graph_answers_rightly(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], config: dict, window: int, context: int, told: str
) -> None:
    folder = language_folder(tmp_path / "small")
    (folder / "model.onnx").write_bytes(small_decoder(window=window))
    (folder / "config.json").write_text(json.dumps(config))
    with converted(folder) as (graph,):
        notes = read_notes(graph.content.read())
    assert json.loads(notes["atoll.language.settings"])["context"] == context
    assert (BEYOND_WINDOW in notes) == (window > 0)
    said = capsys.readouterr().err
    assert (f"take {context} of the model's 1024 tokens" in said, told in said) == (bool(told), True)


def test_only_text_generators_are_converted(original: Path) -> None:
    assert is_language_model(original)
    for name, is_translator in (("Gemma3ForConditionalGeneration", False), ("T5ForConditionalGeneration", True)):
        (original / "config.json").write_text(
            json.dumps({"architectures": [name], "is_encoder_decoder": is_translator})
        )
        assert is_language_model(original) != is_translator
    (original / "config.json").write_text('{"architectures": ["BertModel"]}')
    assert not is_language_model(original)
    assert not is_language_model(original / "config.json")
    (original / "small.gguf").write_bytes(b"GGUF")
    with (
        pytest.raises(UsageError, match=r"small\.gguf cannot be converted; it is cut off"),
        converted(original / "small.gguf"),
    ):
        pass


@pytest.mark.slow
def test_what_is_missing_and_why_a_model_cannot_be_converted_is_said(
    original: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(UsageError, match=r"converted; it has no model\.embed"), converted(original):
        pass
    (original / "config.json").write_text('{"architectures": ["OlmoForCausalLM"]}')
    monkeypatch.setattr(language_conversion, "PACKAGES", ("json", "no_such_builder"))
    with pytest.raises(UsageError, match="packages are missing: no_such_builder"), converted(original):
        pass
    monkeypatch.setattr(language_conversion, "PACKAGES", ())
    monkeypatch.setattr(language_conversion, "BUILDER", "json.tool")  # ends with an error, too
    with pytest.raises(UsageError, match=r"converted; .*OlmoForCausalLM"), converted(original):
        pass


@pytest.mark.parametrize(
    ("name", "content", "told"),
    [
        ("model.safetensors", b"version https://git-lfs.github.com/spec/v1", "Git LFS pointer.*git lfs pull"),
        ("model.safetensors", b"", "cut off"),
        ("model.safetensors", WEIGHTS[:20], "cut off"),
        ("model.safetensors", WEIGHTS[:-1], "cut off"),
        ("model.safetensors.index.json", b'{"weight_map": {"b": "2.safetensors"}}', r"lacks '2\.safetensors"),
        ("model.safetensors.index.json", b'{"weight_map": {"b": "../2.safetensors"}}', "no safetensors file beside"),
        ("model.safetensors.index.json", b'{"weight_m', "cannot be read"),
        ("adapter_config.json", b"{}", "has an adapter.*merge it"),
    ],
)
def test_an_unfinished_download_is_not_taken_for_another_architecture(
    original: Path, name: str, content: bytes, told: str
) -> None:
    (original / "model.safetensors").rename(original / "1.safetensors")
    (original / name).write_bytes(content)
    with pytest.raises(UsageError, match=told), converted(original):
        pass


def test_progress_is_a_bar_in_a_terminal(
    original: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    said = ["sh", "-c", "printf 'Reading layer 1\\rProgress: [===] 100%%\\n' >&2"]
    monkeypatch.setattr(converter_process, "module_command", lambda *_: said)
    monkeypatch.setattr("sys.stderr.isatty", lambda: True)
    with pytest.raises(UsageError, match=r"no model\.onnx"), converted(original):
        pass
    shown = capsys.readouterr().err
    assert f"[{'#' * 10}{'.' * 10}] layer 2 of 2" in shown
    assert f"[{'#' * 20}] 100 %" in shown


def test_a_site_that_would_serve_the_bare_decoder_refuses_the_golden_question() -> None:
    decoder = ModelSession(small_decoder(), "smol", "1", ())
    with pytest.raises(LoadRefused, match="does not fit this model: unknown input 'request'"):
        check_golden(decoder, language_conversion.GOLDEN)
