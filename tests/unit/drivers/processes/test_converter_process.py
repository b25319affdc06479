"""Every converter runs in the sandbox, from before it imports its libraries."""

import json
import socket
from collections.abc import Callable
from pathlib import Path

import pytest

from agent.drivers.processes import converter_process
from agent.drivers.processes.converter_process import run_converter
from agent.drivers.system.python_command import SOURCE_ROOT, without_python_settings
from agent.features.language.cli import conversion_check, encoder_conversion, language_conversion, tokenizer_files
from agent.features.pipelines.cli import pipeline_conversion
from agent.foundation.errors import UsageError
from tests.unit.features.language.cli.test_language_conversion import WEIGHTS

pytestmark = pytest.mark.slow

LIBRARY = """
import pathlib, socket, subprocess, tempfile

def is_refused(attempt):
    try:
        attempt()
    except PermissionError:
        return True
    return False

attempts = {{
    "own file": lambda: pathlib.Path("mine").write_text(""),
    "temporary file": lambda: tempfile.NamedTemporaryFile().close(),
    "other file": lambda: pathlib.Path({other!r}).write_text(""),
    "network": lambda: socket.create_connection({address!r}).close(),
    "program": lambda: subprocess.run(["true"]),
}}
raise SystemExit("refused: " + ", ".join(name for name, one in attempts.items() if is_refused(one)))
"""
"""Stands in for the first library that a converter imports."""


@pytest.fixture
def modules(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder whose modules converters import in preference to installed ones."""
    (folder := tmp_path / "modules").mkdir()
    environment = {**without_python_settings(), "PYTHONPATH": f"{folder}:{SOURCE_ROOT}"}
    monkeypatch.setattr(converter_process, "without_python_settings", lambda: environment)
    return folder


def said(convert: Callable[[], object]) -> str:
    try:
        return str(convert())
    except UsageError as error:
        return error.why


CONVERTERS = {
    "decoder": lambda path: language_conversion.converted(path).__enter__(),
    "model builder": lambda path: language_conversion._run(language_conversion.BUILDER, path, path, "int8").reason,
    "encoder": lambda path: encoder_conversion._export(path, "embedding", path / "model.onnx", ""),
    "tokenizer": tokenizer_files.read_tokenizer,
    "pipeline": lambda path: pipeline_conversion.converted_pipeline(path, "text-classification").__enter__(),
    "comparison": lambda path: conversion_check.compare(path, path, {}, mend=""),
}


@pytest.mark.parametrize("name", CONVERTERS)
def test_a_converter_has_no_network_or_programs_and_writes_only_its_folder(
    tmp_path: Path, modules: Path, name: str
) -> None:
    (model := tmp_path / "model").mkdir()
    (model / "config.json").write_text(json.dumps({"architectures": ["LlamaForCausalLM"]}))
    (model / "model.safetensors").write_bytes(WEIGHTS)
    with socket.create_server(("127.0.0.1", 0)) as server:
        source = LIBRARY.format(other=str(tmp_path / "other"), address=server.getsockname())
        for library in ("numpy", "onnxruntime", "psutil", "tokenizers"):
            (modules / f"{library}.py").write_text(source)
        assert said(lambda: CONVERTERS[name](model)).endswith("refused: other file, network, program")


def test_the_exported_tokenizer_is_taken_from_the_sandbox(tmp_path: Path, modules: Path, monkeypatch) -> None:
    (tmp_path / "config.json").write_text("{}")
    (modules / "exporter.py").write_text("def run(_, to): open(to + '/tokenizer.json', 'w').write('{\"made\": 1}')")
    monkeypatch.setattr(tokenizer_files, "EXPORTER", "exporter")
    assert "made" in tokenizer_files.read_tokenizer(tmp_path).text


@pytest.mark.parametrize(
    ("code", "status", "text", "reason"),
    [
        ("print('chatter'); return 'São ' + word", 0, "São Paulo", ""),
        ("print('not like Llama'); raise SystemExit(3)", 3, "", "not like Llama"),
        ("print(end='50 %'); raise OSError('advice') from ValueError('two\\nlines')", 1, "", "ValueError: two lines"),
        ("raise MemoryError", 1, "", "memory is short"),
    ],
)
def test_the_result_or_the_reason_is_kept_apart_from_what_libraries_print(
    modules: Path, code: str, status: int, text: str, reason: str
) -> None:
    (modules / "converter.py").write_text(f"def run(word): {code}", "utf-8")
    done = run_converter("converter", "Paulo", folder=modules)
    assert (done.status, done.text, done.reason) == (status, text, reason)
