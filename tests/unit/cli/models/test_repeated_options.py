"""A new version cannot lose an option of the deployed one unnoticed."""

import json

import pytest

from agent.wire.catalog_documents import Deployment, ModelVersion
from tests.unit.workers.small_encoder import encoder_folder


@pytest.fixture
def push(atoll, founded, admin_of):
    admin_of(founded)
    return lambda *more: atoll("model", "push", *more, "--name", "m", "--no-check", "--no-wait", "--config", founded)


def deploy(canned, option):
    version = ModelVersion("m", "old", bytes(32), 1, "onnx", (), pushed_with=(option,))
    canned.known = [version, Deployment("m", "old", ("berlin",))]


def test_prefixes_are_stored_and_must_be_repeated(canned, push, tmp_path):
    folder = encoder_folder(tmp_path / "small")
    assert push(folder, "--query-prefix", "query: ").code == 0
    assert b'"query": "query: "' in canned.blob
    canned.known = list(canned.bodies)
    assert "was pushed with --query-prefix" in push(folder, "--version", "2").err
    assert canned.bodies == canned.known
    assert push(folder, "--version", "2", "--query-prefix", "").code == 0
    assert push(folder, "--version", "3", "--reset-options").code == 0


@pytest.mark.parametrize(
    ("option", "architecture", "more", "error"),
    [
        ("task fill-mask", "BertForMaskedLM", (), "pushed with --task fill-mask"),
        ("task zero-shot-classification", "BertForSequenceClassification", (), "pushed with --task zero-shot"),
        ("defaults", "BertForMaskedLM", ("--task", "fill-mask"), "pushed with --defaults"),
        # These get as far as the weights.
        ("task text-classification", "BertForSequenceClassification", (), "no model.safetensors"),
        ("task feature-extraction", "BertForMaskedLM", ("--task", "fill-mask"), "no model.safetensors"),
    ],
)
def test_task_and_defaults_change_only_on_request(canned, push, tmp_path, option, architecture, more, error):
    deploy(canned, option)
    (folder := tmp_path / "bert").mkdir()
    (folder / "config.json").write_text(json.dumps({"model_type": "bert", "architectures": [architecture]}))
    assert error in push(folder, *more).err


@pytest.mark.parametrize("option", ["classes", "columns", "categories", "target"])
def test_names_of_a_table_must_be_repeated(canned, push, tmp_path, option):
    deploy(canned, option)
    (file := tmp_path / "model.json").write_text('{"learner": {}}')
    assert f"m:old was pushed with --{option}" in push(file).err


@pytest.mark.parametrize("option", ["classes", "task fill-mask", "defaults", "query-prefix"])
def test_an_onnx_file_needs_no_option_and_takes_no_prefix(canned, push, tmp_path, option):
    deploy(canned, option)
    (file := tmp_path / "m.onnx").write_bytes(b"\x08\x09model")
    assert push(file).code == 0
    assert "--query-prefix does nothing" in push(file, "--query-prefix", "q").err
