"""Folders for pipelines are recognized, and others keep their meaning."""

import json
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import save_file

from agent.cli.models.encoder_conversion import encoder_task
from agent.cli.models.hugging_face import pipeline_conversion
from agent.cli.models.hugging_face.pipeline_conversion import converted_pipeline, pipeline_task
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
    monkeypatch.setattr(pipeline_conversion, "find_spec", lambda name: name != "PIL" or None)
    with pytest.raises(UsageError, match=r"packages are missing: PIL.*\[language\]"):
        converted_pipeline(path, "image-classification").__enter__()
