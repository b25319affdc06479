"""Measures what reduced decoding changes in a model's answers, on photos of whoever pushes it."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from agent.features.pipelines.workers.export.original import Unsupported
from agent.features.pipelines.workers.pipeline import Pipeline
from agent.foundation.errors import UsageError
from agent.workers.runtime.code_values import read_value

OVERLAP_MIN: Final = 0.5
"""Two boxes show the same object from this intersection over union on, as in PASCAL VOC."""

Answer = list[dict[str, Any]]


def compare_reduced(pipeline: Pipeline, photos: Sequence[Path]) -> str:
    """Return a sentence that says how far the answers agree with those for fully decoded photos.

    Photos that are too small to be reduced do not count, because they would always agree.

    Raises:
        Unsupported: a photo is damaged, or all are too small.
    """
    is_detector = pipeline.settings["task"] == "object-detection"
    options = {} if is_detector else {"top_k": None}
    answers = []
    for photo in photos:
        content = photo.read_bytes()
        try:
            full = read_value("image", content, photo.name)
            reduced = pipeline.read_image(content, photo.name)
            if reduced.size != full.size:
                answers.append((pipeline.answer(full, **options), pipeline.answer(reduced, **options)))
        except UsageError as error:
            raise Unsupported(f"--reduced-decoding cannot use {photo.name}: {error}") from None
    if not answers:
        raise Unsupported(
            "--reduced-decoding does nothing for these photos: none is a JPEG with sides twice as long as the"
            " model's input; give larger ones, or leave it out"
        )
    small = f" ({len(photos) - len(answers)} more are not reduced)" if len(photos) > len(answers) else ""
    agreement = _same_objects(answers) if is_detector else _same_classes(answers)
    return f"with reduced decoding of {len(answers)} of your photos{small}: {agreement}"


def _same_classes(answers: Sequence[tuple[Answer, Answer]]) -> str:
    changed = [full[0]["score"] for full, reduced in answers if full[0]["label"] != reduced[0]["label"]]
    difference = max(
        abs(full[0]["score"] - next(entry["score"] for entry in reduced if entry["label"] == full[0]["label"]))
        for full, reduced in answers
    )
    sentence = f"{len(answers) - len(changed)} keep their class, and its score changes by up to {difference:.3f}"
    return f"{sentence}; the surest class that changes had a score of {max(changed):.2f}" if changed else sentence


def _same_objects(answers: Sequence[tuple[Answer, Answer]]) -> str:
    total = kept = added = 0
    for full, reduced in answers:
        unmatched = [*reduced]
        for wanted in full:
            overlaps = [_overlap(wanted, found) for found in unmatched]
            if (best := max(overlaps, default=0)) >= OVERLAP_MIN:
                del unmatched[overlaps.index(best)]
                kept += 1
        total = total + len(full)
        added = added + len(unmatched)
    return f"{kept} of {total} objects are found again, and {added} are new"


def _overlap(first: Mapping[str, Any], second: Mapping[str, Any]) -> float:
    """Return the intersection over union of two objects; 0 if their labels differ."""
    if first["label"] != second["label"]:
        return 0
    shared = _shared_pixels(first["box"], second["box"])
    return shared / (_shared_pixels(first["box"]) + _shared_pixels(second["box"]) - shared)


def _shared_pixels(*boxes: Mapping[str, int]) -> int:
    width = min(box["xmax"] for box in boxes) - max(box["xmin"] for box in boxes) + 1
    height = min(box["ymax"] for box in boxes) - max(box["ymin"] for box in boxes) + 1
    return max(0, width) * max(0, height)
