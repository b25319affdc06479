"""Compares the pipeline that a job would publish with the model that a site has evaluated."""

import inspect
import mmap
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from agent.features.language.workers.comparison import decoder_comparison as decoder
from agent.features.pipelines.workers.fine_tuned.served_model import open_published
from agent.features.pipelines.workers.pipeline import Pipeline
from agent.logic.training.built_in_metrics import all_metrics
from agent.logic.training.trainer_messages import CheckReply
from agent.workers.training.hugging_face.fine_tuned import FineTuned, difference
from agent.workers.training.hugging_face.publishing import Evaluate, EvaluationEnded
from agent.workers.training.metrics_validation import compared

FRAMES_MAX = 8
"""Held-out frames on which a detector is compared. Each gives thousands of numbers, and takes seconds."""


def check_pipeline(model: FineTuned, graph: bytes, weights: mmap.mmap, evaluate: Evaluate) -> CheckReply:
    """Judge a detector or a text classifier."""
    check = _check_detector if model.is_detector else _check_classifier
    return check(model, open_published(graph, weights), evaluate)


def _check_detector(model: FineTuned, pipeline: Pipeline, evaluate: Evaluate) -> CheckReply:
    """Compare the classes, and the scores and boxes for the first held-out frames."""
    from agent.features.pipelines.workers.export.image_models import made_up_picture, output_pairs  # noqa: PLC0415 - Pillow
    from agent.features.pipelines.workers.images import pixel_values  # noqa: PLC0415

    frames: list[Any] = []

    def keep(_model: nn.Module, _args: Any, given: dict[str, Any]) -> None:
        frames.append(given["pixel_values"].cpu().contiguous().numpy())
        if len(frames) == FRAMES_MAX:
            raise EvaluationEnded("the frames are known")

    with model.model.register_forward_pre_hook(keep, with_kwargs=True), suppress(EvaluationEnded):
        evaluate(model.model)
    errors: list[float] = []
    for frame in frames or [pixel_values(made_up_picture(400, 300), pipeline.settings)]:
        found = pipeline.run({"pixel_values": frame})
        pairs = output_pairs(found, model.model.eval().cpu(), {"pixel_values": torch.from_numpy(frame)})
        errors += (difference(torch.tensor(ours), theirs) for _, ours, theirs in pairs)
    has_classes = dict(enumerate(pipeline.settings["labels"])) == model.inner.config.id2label
    return CheckReply(has_classes and all(error <= model.error_max for error in errors))


def _check_classifier(model: FineTuned, session: Pipeline, evaluate: Evaluate) -> CheckReply:
    """Let the file answer each call of the model, one text at a time and without padding, as a site serves it."""
    names = [spec.name for spec in session.sessions[0].signature.inputs]
    tokenizer, errors = model.tokenizer(), list[float]()
    positional = [*inspect.signature(model.model.forward).parameters]

    def logits_of(given: Mapping[str, Any]) -> Tensor:
        tokens, mask = given["input_ids"].cpu(), given.get("attention_mask")
        if mask is None:
            mask = tokens != (-1 if tokenizer.pad_token_id is None else tokenizer.pad_token_id)
        inputs = {name: torch.zeros_like(tokens) if given.get(name) is None else given[name].cpu() for name in names}
        feeds = (
            {name: tensor[row, kept][None].long().numpy() for name, tensor in inputs.items()}
            for row, kept in enumerate(mask.cpu().bool())
        )
        return torch.from_numpy(np.concatenate([session.run(feed)[0] for feed in feeds]))

    def answer(_model: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any], output: Any) -> None:
        given = dict(zip(positional, args, strict=False)) | kwargs
        if given.get("input_ids") is not None and isinstance(output, Mapping):
            own, found = output["logits"], logits_of(given)
            errors.append(difference(found, own))
            own.data = found.to(own.device, own.dtype)

    with model.model.register_forward_hook(answer, with_kwargs=True):
        of_file = all_metrics(evaluate(model.model))
        if not (has_answered := bool(errors)):
            with torch.no_grad():
                model.model.cpu()(
                    **tokenizer(decoder.TEXT, truncation=True, max_length=16, return_tensors="pt"), return_dict=True
                )
    is_equal = all(error <= model.error_max for error in errors)
    if is_equal or not has_answered:
        return CheckReply(is_equal)
    return compared(all_metrics(evaluate(model.model)), of_file)
