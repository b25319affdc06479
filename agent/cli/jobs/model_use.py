"""Tells a job's author what applications can send to the exported model, and what they get."""

import mmap
from pathlib import Path

from agent.logic.bundles.answer_checks import HELD_OUT, OUTPUTS, SOME_HELD_OUT, TENSORS
from agent.logic.bundles.column_kinds import listed_columns
from agent.logic.serving.named.model_names import NOTE, ModelNames, read_names
from agent.logic.serving.onnx.metadata_props import read_notes

UNNAMED = {
    OUTPUTS: (
        "RAW OUTPUTS: the predictions have no names, because it could not be confirmed what the model's outputs mean"
    ),
    TENSORS: (
        "RAW INPUTS AND OUTPUTS: applications must prepare the model's inputs as the job's code does, and get no names"
    ),
}
REMEDY = "define predict(model, inputs) to say what a response is (docs/train/predict.md)"


def names_in(model: Path) -> ModelNames | None:
    """Return the names stored in an ONNX file; None if it has none, like the model of a recipe for images."""
    with model.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
        return read_names(read_notes(content).get(NOTE, ""))


def model_use(names: ModelNames) -> str:
    """Describe requests and answers in a sentence or two."""
    if not names.columns:
        return f"applications can send it only tensors: {names.tensors_only}"
    answer = "its outputs as they are"
    if names.template:
        answer = "responses in the form of the served version"
    elif names.entries:
        answer = f"{listed_columns([*dict.fromkeys(entry.path[0] for entry in names.entries)])} from predict"
    elif (prediction := names.prediction) is not None:
        values = listed_columns([term.column for term in prediction.values])
        answer = f"the probabilities of {len(prediction.classes)} classes" if prediction.classes else values
    text = f"applications send {listed_columns([column.name for column in names.columns])}, and get {answer}"
    if names.code:
        function = "predict" if names.entries else "load"
        text += f"; for that, a site that serves the model must approve the code, because {function} runs there"
    return text


def about_answers(answers: str | None, rows: str | None, sites: int) -> list[str]:
    """Say whether a model's answers have names, and where they were checked; arguments as in ``Findings``."""
    lines = [f"{UNNAMED[answers]}; {REMEDY}"] if answers in UNNAMED else []
    if answers and answers != TENSORS:
        if rows == HELD_OUT:
            lines.append(
                "requests get the predictions that were evaluated, "
                f"for all held-out rows of {sites} site{'s' * (sites != 1)}"
            )
        elif rows == SOME_HELD_OUT:
            lines.append(
                "SOME ROWS ARE REFUSED: as requests, some held-out rows get no prediction, usually for an empty cell; "
                "the others get what was evaluated. To serve them, replace NaN by a constant in the job's code"
            )
        elif rows:
            lines.append(
                "requests get the predictions that were evaluated, for generated rows; no held-out row was checked"
            )
        else:
            lines.append("PREDICTIONS NOT CHECKED: no site has compared what requests get with what was evaluated")
    return lines
