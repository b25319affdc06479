"""Folders for pipelines are recognized, and others keep their meaning."""

import json
import re
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import save_file

from agent.drivers.system.extras import install_advice
from agent.drivers.system.short_process import Outcome
from agent.features.language.cli.encoder_conversion import encoder_task
from agent.features.pipelines.cli import pipeline_conversion
from agent.features.pipelines.cli.pipeline_conversion import check_task, converted_pipeline, pipeline_task
from agent.foundation.errors import UsageError


def folder(path: Path, architecture: str, labels: int = 2, beside: str = "README.md") -> Path:
    config = {"architectures": [architecture], "model_type": "bert", "num_labels": labels}
    (path / "config.json").write_text(json.dumps(config))
    (path / beside).write_text("[]")
    return path


@pytest.mark.parametrize(
    ("architecture", "labels", "beside", "encoder", "pipeline"),
    [
        ("BertForSequenceClassification", 2, "README.md", "", "text-classification"),
        ("BertForSequenceClassification", 1, "README.md", "rerank", ""),
        ("BertForTokenClassification", 2, "modules.json", "embedding", ""),
        ("BertForSequenceClassification", 2, "model.onnx", "", ""),
        ("BertForSequenceClassification", 2, "serve.py", "", ""),
        ("WhisperForConditionalGeneration", 2, "README.md", "", "automatic-speech-recognition"),
        ("T5ForConditionalGeneration", 2, "README.md", "", ""),
    ],
)
def test_only_folders_without_another_meaning_are_pipelines(
    tmp_path: Path, architecture: str, labels: int, beside: str, encoder: str, pipeline: str
) -> None:
    path = folder(tmp_path, architecture, labels, beside)
    assert (encoder_task(path), pipeline_task(path)) == (encoder, pipeline)


def test_missing_weights_and_packages_are_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = folder(tmp_path, "ViTForImageClassification")
    with pytest.raises(UsageError, match=r"no model\.safetensors"):
        converted_pipeline(path, "image-classification").__enter__()
    save_file({"weight": np.zeros(1)}, path / "model.safetensors")
    monkeypatch.setattr("agent.features.language.cli.language_conversion.find_spec", lambda name: name != "PIL" or None)
    with pytest.raises(UsageError, match=re.escape(f"packages are missing: PIL; {install_advice('language')}")):
        converted_pipeline(path, "image-classification").__enter__()


def test_a_task_takes_no_precision_but_int8_and_fp32(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match=r"--precision int4 is only for .* give int8"):
        converted_pipeline(tmp_path, "image-classification", None, "int4").__enter__()


def classifier(path: Path, labels: object) -> Path:
    config = {"architectures": ["BartForSequenceClassification"], "num_labels": 2, "id2label": labels}
    (path / "config.json").write_text(json.dumps(config))
    return path


@pytest.mark.parametrize(
    ("labels", "told"), [({0: "sad", 1: "not_entailment"}, "sad, not_entailment"), (None, "none"), (["entail"], "none")]
)
def test_zero_shot_classification_needs_a_label_for_entailment(tmp_path: Path, labels: object, told: str) -> None:
    with pytest.raises(UsageError, match=f"begins with 'entail', .* has {told}; .*--task text-classification$"):
        check_task(classifier(tmp_path, labels), "zero-shot-classification")


def test_a_model_for_inference_stays_a_classifier_and_its_other_task_is_told(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    check_task(classifier(tmp_path, {0: "contradiction", 1: "Entailment"}), "zero-shot-classification")
    save_file({"weight": np.zeros(1)}, tmp_path / "model.safetensors")
    monkeypatch.setattr(pipeline_conversion, "run_converter", lambda *_, **__: Outcome("stopped"))
    with pytest.raises(UsageError, match="for text-classification; stopped"):
        converted_pipeline(tmp_path, pipeline_task(tmp_path)).__enter__()
    assert "it also fits --task zero-shot-classification" in capsys.readouterr().err
