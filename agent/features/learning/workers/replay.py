"""Asks two versions the same, and checks that the candidate keeps the served version's contract."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final, TypeAlias

from agent.features.learning.drivers.sample_store import Sample
from agent.features.learning.logic.contract import difference
from agent.features.learning.logic.labels import Label, label_of
from agent.features.learning.logic.learning_messages import Candidate, TappedRequest
from agent.features.learning.workers.collector import Collector
from agent.features.learning.workers.local_models import LocalModels
from agent.features.learning.workers.observations import Input
from agent.foundation.errors import AtollError, Busy, NotFound, Refused, Unreachable, UsageError
from agent.logic.serving.error_responses import DeadlineExceeded
from agent.logic.serving.model_answers import Result

NOT_NOW: Final = (Busy, NotFound, Refused, Unreachable, DeadlineExceeded)
Answers: TypeAlias = tuple[Label, Label]


class BrokenContract(Exception):
    """An application could not use the candidate. The text says why, without values of the request."""


async def replay(
    given: TappedRequest | Input, candidate: Candidate, collector: Collector, models: LocalModels
) -> dict[int, Answers]:
    """Return both versions' answers by row, as far as those of the served version can be read as labels.

    Raises:
        BrokenContract: the candidate fails, or answers in another form.
        AtollError: the served version fails, or the error is one of ``NOT_NOW``.
    """
    terms = collector.terms
    old, new = ((f"{candidate.model}:{version}",) for version in (candidate.served, candidate.version))

    async def ask(pins: tuple[str, ...]) -> list[Result]:
        if isinstance(given, TappedRequest):
            return await models.replay(given, pins, terms.answer_field, terms.classes)
        return [await models.ask(terms.model, given, pins, terms.answer_field, terms.classes)]

    served = await ask(old)
    results = None
    with suppress(AtollError):  # a worker that happens to restart must not cost the candidate its chance
        results = await ask(new)
    try:
        results = results or await ask(new)
    except NOT_NOW:
        raise
    except AtollError as error:  # whose text may quote the request
        if isinstance(error, UsageError) and isinstance(given, TappedRequest):
            raise BrokenContract(await models.refusal(given, new)) from None
        raise BrokenContract("it fails on an input that the served version handles") from None
    answers = {}
    for row, (first, second) in enumerate(zip(served, results, strict=False)):
        if not candidate.is_previous and (why := difference(first, second)):
            raise BrokenContract(why)
        if (before := label_of(first, collector.classes)) is not None:
            if (after := label_of(second, collector.classes)) is None or len(served) != len(results):
                raise BrokenContract("it gives no usable prediction for a row that the served version handles")
            answers[row] = before, after
    return answers


async def answer_samples(
    samples: Sequence[Sample], version: str, collector: Collector, models: LocalModels
) -> dict[str, Label]:
    """Return the answers of a ``MODEL:VERSION`` to samples of one request, by their ids; raises its ``AtollError``."""
    terms = collector.terms
    results: dict[str, Result] = {}
    if (request := collector.store.request_of(samples[0])) is not None:
        rows = await models.replay(request, (version,), terms.answer_field, terms.classes)
        results = {sample.id: rows[sample.row] for sample in samples if sample.row < len(rows)}
    else:
        for sample in samples:
            try:
                given = collector.input_of(collector.store.sample(sample.id))
            except (NotFound, FileNotFoundError):  # evicted meanwhile
                continue
            results[sample.id] = await models.ask(terms.model, given, (version,), terms.answer_field, terms.classes)
    answers = {sample_id: label_of(result, collector.classes) for sample_id, result in results.items()}
    return {sample_id: answer for sample_id, answer in answers.items() if answer is not None}


async def ask_version(
    given: Input, candidate: Candidate, version: str, collector: Collector, models: LocalModels
) -> Label | None:
    """Return the answer of one of the two versions as a label; raises the ``AtollError`` of the request."""
    terms = collector.terms
    result = await models.ask(terms.model, given, (f"{candidate.model}:{version}",), terms.answer_field, terms.classes)
    return label_of(result, collector.classes)
