"""Tells a job's author what applications can send to the exported model, and what they get."""

import mmap
from pathlib import Path

from agent.bundles.column_kinds import listed_columns
from agent.serving.named.model_names import NOTE, ModelNames, read_names
from agent.serving.onnx.metadata_props import read_notes


def names_in(model: Path) -> ModelNames | None:
    """Return the names in an ONNX file; None if it has none, as that of a recipe for images."""
    with model.open("rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as content:
        return read_names(read_notes(content).get(NOTE, ""))


def model_use(names: ModelNames) -> str:
    """Describe requests and answers in a sentence or two."""
    if not names.columns:
        return f"applications can send it only tensors: {names.tensors_only}"
    answer = "its outputs as they are"
    if (prediction := names.prediction) is not None:
        values = listed_columns([one.column for one in prediction.values])
        answer = (
            f"the probabilities of {len(prediction.classes)} classes"
            if prediction.classes
            else values
        )
    text = (
        f"applications send {listed_columns([one.name for one in names.columns])}, and get {answer}"
    )
    if names.code:
        text += "; for that, a site that serves the model must approve the code, because load runs there"
    return text
