"""Compares the file that a job would publish with the model that a site has evaluated.

The evaluated model's adapter is not merged yet.
"""

import inspect
import mmap
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from agent.drivers.model_files.joined_files import split
from agent.features.language.workers.comparison import decoder_comparison as decoder
from agent.features.language.workers.comparison.conversion_findings import Order, Wrong
from agent.features.pipelines.workers.pipeline import Pipeline, open_pipeline
from agent.foundation.errors import AtollError
from agent.logic.serving.onnx.metadata_props import read_notes
from agent.logic.training.built_in_metrics import all_metrics
from agent.logic.training.code_report_filter import NOT_RUN
from agent.logic.training.trainer_messages import CheckReply, EvaluateReply
from agent.workers.runtime.session import ModelSession
from agent.workers.training.hugging_face.fine_tuned import FineTuned, difference, explained
from agent.workers.training.metrics_validation import compared

Evaluate = Callable[[nn.Module], EvaluateReply]
FRAMES_MAX = 8
"""Held-out frames on which a detector is compared. Each gives thousands of numbers, and takes seconds."""


def check_published(model: FineTuned, kind: str, file: int, evaluate: Evaluate) -> CheckReply:
    """Judge the ``file``; ``evaluate`` runs the job's evaluation on the held-out rows.

    Raises:
        AttemptFailed: the file cannot be run, or the job's code fails.
    """
    with explained(NOT_RUN):
        weights = mmap.mmap(file, 0, access=mmap.ACCESS_READ)
        graph = bytes(split(weights)[0])
        if kind == "language":
            return CheckReply(_generates_alike(model, graph, weights, evaluate))
        pipeline = open_pipeline(
            graph, read_notes(graph), lambda part: ModelSession(part, "new", "1", (), weights=weights)
        )
        return (_check_detector if model.is_detector else _check_classifier)(model, pipeline, evaluate)


def _generates_alike(model: FineTuned, graph: bytes, weights: mmap.mmap, evaluate: Evaluate) -> bool:
    """Whether the file differs only by the rounding of its weights.

    It scores one token for each run, so the whole evaluation would take as long as writing all held-out texts.
    """
    notes, tokenizer = read_notes(graph), model.tokenizer()
    try:
        decoder.compare_prompts(notes, tokenizer)
    except Wrong:
        return False
    tokens = [*_first_tokens(model, evaluate), *tokenizer(decoder.TEXT)["input_ids"]]
    tokens = tokens[: decoder.TOKENS]
    model.inner.set_attn_implementation("eager")  # the others ignore Gemma 2's bound
    with torch.no_grad():
        trained = model.model.eval().float().cpu()(input_ids=torch.tensor([tokens])).logits[0]
    merged = model.merge()
    exact, rounded = decoder.scores_before_and_after_rounding(merged, Order("", "", notes), tokens)
    return (
        decoder.distance(exact, trained.numpy()) <= max(decoder.EXACT_MAX, model.error_max)
        and decoder.exact_distance(graph, weights, tokens, rounded) <= decoder.EXACT_MAX
    )


def _first_tokens(model: FineTuned, evaluate: Evaluate) -> list[int]:
    """Return the first tokens that the evaluation gives the model."""
    found: list[int] = []

    def stop(_layer: nn.Module, given: tuple[Tensor, ...]) -> None:
        found.extend(given[0].flatten()[: decoder.TOKENS].tolist())
        raise _Called("the tokens are known")

    with model.inner.get_input_embeddings().register_forward_pre_hook(stop), suppress(_Called):
        evaluate(model.model)
    return found


class _Called(AtollError):
    """Ends the evaluation; the job's log does not report errors of this class."""


def _check_detector(model: FineTuned, pipeline: Pipeline, evaluate: Evaluate) -> CheckReply:
    """Compare the classes, and the scores and boxes for the first held-out frames."""
    from agent.features.pipelines.workers.export.image_models import made_up_picture, output_pairs  # noqa: PLC0415 - Pillow
    from agent.features.pipelines.workers.images import pixel_values  # noqa: PLC0415

    frames: list[Any] = []

    def keep(_model: nn.Module, _args: Any, given: dict[str, Any]) -> None:
        frames.append(given["pixel_values"].cpu().contiguous().numpy())
        if len(frames) == FRAMES_MAX:
            raise _Called("the frames are known")

    with model.model.register_forward_pre_hook(keep, with_kwargs=True), suppress(_Called):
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
