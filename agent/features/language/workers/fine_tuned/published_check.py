"""Compares the text generator that a job would publish with the model that a site has evaluated."""

import mmap
from contextlib import suppress

import torch
from torch import Tensor, nn

from agent.features.language.workers.comparison import decoder_comparison as decoder
from agent.features.language.workers.comparison.conversion_findings import ComparisonRequest, Wrong
from agent.features.language.workers.fine_tuned.conversion import choose_precision
from agent.logic.serving.onnx.metadata_props import read_notes
from agent.workers.training.hugging_face.fine_tuned import FineTuned
from agent.workers.training.hugging_face.publishing import Evaluate, EvaluationEnded


def generates_alike(model: FineTuned, graph: bytes, weights: mmap.mmap, evaluate: Evaluate) -> bool:
    """Whether the file differs only by the rounding of its weights.

    It scores one token for each run, so the whole evaluation would take as long as writing all held-out texts.
    """
    notes, tokenizer = read_notes(graph), model.tokenizer()
    try:
        decoder.compare_prompts(notes, tokenizer)
    except Wrong:
        return False
    tokens = [*_first_tokens(model, evaluate), *tokenizer(decoder.TEXT)["input_ids"]]
    tokens = tokens[: decoder.count_compared_tokens(notes)]
    model.inner.set_attn_implementation("eager")  # the others ignore Gemma 2's bound
    with torch.no_grad():
        trained = model.model.eval().float().cpu()(input_ids=torch.tensor([tokens])).logits[0]
    merged = model.merge()
    request = ComparisonRequest("", "", notes, precision=choose_precision(merged.config.to_dict()))
    exact, rounded = decoder.scores_before_and_after_rounding(merged, request, tokens)
    return (
        decoder.distance(exact, trained.numpy()) <= max(decoder.EXACT_MAX, model.error_max)
        and decoder.exact_distance(graph, weights, tokens, rounded) <= decoder.EXACT_MAX
    )


def _first_tokens(model: FineTuned, evaluate: Evaluate) -> list[int]:
    """Return the first tokens that the evaluation gives the model."""
    found: list[int] = []

    def stop(_layer: nn.Module, given: tuple[Tensor, ...]) -> None:
        found.extend(given[0].flatten()[: decoder.TOKENS].tolist())
        raise EvaluationEnded("the tokens are known")

    with model.inner.get_input_embeddings().register_forward_pre_hook(stop), suppress(EvaluationEnded):
        evaluate(model.model)
    return found
