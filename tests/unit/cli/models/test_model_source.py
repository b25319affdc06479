"""``agent.cli.models.model_source``: what people write for a model, and its name."""

from pathlib import Path

import pytest

from agent.cli.models.formats.registry import read_push_options
from agent.cli.models.model_source import default_name, resolve_source
from agent.cli.parser import parse
from agent.foundation.errors import UsageError


@pytest.fixture(autouse=True)
def in_a_folder_with_a_model(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    Path("models/bert.v2").mkdir(parents=True)
    Path("models/Scan.onnx").touch()


@pytest.mark.parametrize(
    ("words", "name"),
    [
        (["models/scan.v2.onnx"], "scan.v2"),
        (["models/bert.v2/"], "bert.v2"),
        (["_my model (1).gguf"], "my-model-1"),
        (["模型.onnx", "--name", "other"], "other"),
        (["hf:Qwen/Qwen2.5-0.5B"], "Qwen2.5-0.5B"),
        (["hf:owner/name@refs/pr/1/file.gguf"], "name"),
        (["https://huggingface.co/Qwen/Qwen2.5-0.5B/tree/main"], "Qwen2.5-0.5B"),
        (["llama3.2:3b", "--upstream", "ollama"], "llama3.2-3b"),
        (["models/Scan.onnx", "--name", "other"], "other"),
    ],
)
def test_a_pushed_model_is_named_after_its_source(words, name):
    assert read_push_options(parse(["model", "push", *words])).name == name


@pytest.mark.parametrize(
    ("file", "served_as"),
    [
        ("价格.skops", "model"),
        ("价格-v2.skops", "v2"),
        ("Preis Größe (v2).skops", "Preis-Gr-e-v2"),
        ("c++.onnx", "c"),
        ("__.onnx", "model"),
        ("a" * 64 + "b.onnx", "a" * 64),
    ],
)
def test_a_push_asks_for_a_name_that_it_cannot_take_from_the_file_and_serve_keeps_its_own(file, served_as):
    with pytest.raises(UsageError, match="--name NAME"):
        read_push_options(parse(["model", "push", file]))
    assert default_name(Path(file)) == served_as


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("models/Scan.onnx", "models/Scan.onnx"),
        ("hf:a/b@v1", "hf:a/b@v1"),
        ("https://huggingface.co/a/b.c/", "hf:a/b.c"),
        ("hf:https://huggingface.co/a/b?library=transformers", "hf:a/b"),
        ("hf.co/a/b", "hf:a/b"),
        ("hf.co/a/b:Q4_K_M", "hf:a/b:Q4_K_M"),
        ("https://huggingface.co/a/b/tree/refs%2Fpr%2F1", "hf:a/b@refs/pr/1"),
        ("https://huggingface.co/a/b/resolve/main/q4/m.gguf?download=true", "hf:a/b/q4/m.gguf"),
        ("https://huggingface.co/a/b/blob/v2/m.onnx", "hf:a/b@v2/m.onnx"),
    ],
)
def test_the_url_of_a_model_is_taken_for_its_name(typed, meant):
    assert resolve_source(Path(typed)) == Path(meant)


def test_a_folder_that_looks_like_a_url_is_not_downloaded():
    Path("hf.co/a/b").mkdir(parents=True)
    assert resolve_source(Path("hf.co/a/b")) == Path("hf.co/a/b")


@pytest.mark.parametrize(
    ("typed", "advice"),
    [
        ("Qwen/Qwen2-0.5B", "write hf:Qwen/Qwen2-0.5B"),
        ("models/scan.onnx", "did you mean models/Scan.onnx?"),
        ("models/Sacn.onnx", "did you mean models/Scan.onnx?"),
        ("models/Scan", "did you mean models/Scan.onnx?"),
        ("models/other", "check that the file exists"),
        ("absent/m.onnx", "check that the file exists"),
        ("llama3.2:3b", "atoll serve llama3.2:3b --upstream http"),
        ("a/b:Q4_K_M", "write hf:a/b:Q4_K_M"),
        ("https://huggingface.co/datasets/a", "only models at Hugging Face"),
        ("https://huggingface.co.example.org/a/b", "only models at Hugging Face"),
    ],
)
def test_a_missing_file_is_answered_with_what_was_meant(typed, advice):
    with pytest.raises(UsageError) as caught:
        resolve_source(Path(typed))
    assert advice in caught.value.mend
