"""Loads the file that a job would publish, as a site does."""

import mmap
from typing import Any

import numpy as np
from numpy.typing import NDArray

from agent.drivers.model_files.joined_files import split
from agent.features.pipelines.workers.pipeline import Pipeline, open_pipeline, softmax
from agent.logic.serving.onnx.metadata_props import read_notes
from agent.workers.runtime.session import ModelSession
from agent.workers.training.hugging_face.publishing import Classify


def open_published(graph: bytes, weights: mmap.mmap) -> Pipeline:
    """Return the pipeline of a graph and its weights."""
    return open_pipeline(graph, read_notes(graph), lambda part: ModelSession(part, "new", "1", (), weights=weights))


def open_classifier(file: mmap.mmap) -> Classify:
    """Return the function that asks the text classifier in a file."""
    pipeline = open_published(bytes(split(file)[0]), file)

    def classify(text: str, pair: str | None) -> tuple[NDArray[Any], NDArray[Any]]:
        answer = pipeline.answer(text, text_pair=pair, top_k=None, function_to_apply="none", truncation=True)
        scores = {entry["label"]: entry["score"] for entry in answer}
        logits = np.array([scores[label] for label in pipeline.settings["labels"]])
        return softmax(logits), logits

    return classify
