"""Answers the gateway's requests for embeddings and for the relevance of documents, several at once.

A thread for each connection reads requests and tokenizes their texts. The main thread runs the model on texts of all requests
together, and sends each answer when its last text is done.
"""

import threading
import time
from base64 import b64encode
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any, NoReturn

from agent.foundation.errors import AtollError, UsageError
from agent.serving.encoder_request import (
    EmbeddingRequest,
    RerankRequest,
    read_embedding_request,
    read_rerank_request,
)
from agent.serving.error_responses import DeadlineExceeded
from agent.serving.language_model_interface import REQUEST
from agent.serving.language_tasks import EMBED, RERANK, check_task
from agent.serving.model_signature import Signature
from agent.serving.request import InferRequest
from agent.workers.encoder import Encoder, EncoderSettings, Floats, Tokens
from agent.workers.encoder_schedule import RUN_TOKENS_MAX, TextSchedule
from agent.workers.encoder_tokenizer import EncoderTokenizer
from agent.workers.inference_exceptions import Terminated
from agent.workers.inference_request_state import GatewayConnection, Work, run_stats
from agent.workers.inference_session import run_options
from agent.workers.inference_tensors import Array, write_answer
from agent.workers.language_request_json import SILENCE_S, element, read_content, receive_requests

CHECK_EVERY_S = 0.1
TRIAL_TOKENS = 32
SHORT, LONG = "Hello", "Hello " * TRIAL_TOKENS
"""Texts for the first runs."""
TRIALS = {
    EMBED: f'{{"task": "{EMBED}", "input": "{LONG}"}}',
    RERANK: f'{{"task": "{RERANK}", "query": "{SHORT}", "documents": ["{LONG}"]}}',
}


@dataclass(slots=True, eq=False)
class _Question:
    """One request and what is known of its answer."""

    work: Work
    wanted: InferRequest
    asked: EmbeddingRequest | RerankRequest
    texts: list[Tokens]
    found: dict[int, Floats] = field(default_factory=dict)
    """Vector or score of each text that the model has read."""
    error: AtollError | MemoryError | None = None
    sent_at: float = 0.0
    """When the gateway was last told that the model is at work, or the request began."""
    is_paused: bool = False
    """The gateway has not taken the last sign of life yet, so nothing may be sent."""


class EncoderRequests:
    """Runs the model on requests."""

    def __init__(
        self,
        encoder: Encoder,
        tokenizer: EncoderTokenizer,
        settings: EncoderSettings,
        signature: Signature,
        site: str,
    ) -> None:
        """Prepare to answer; ``site``: this site's name, for answers."""
        self._encoder, self._tokenizer, self._settings = encoder, tokenizer, settings
        self.signature, self._site = signature, site
        self.trial, self.trial_cost = TRIALS[settings.task], TRIAL_TOKENS
        """As those of ``LanguageRequests``."""
        self._news: SimpleQueue[_Question | None] = SimpleQueue()
        """New requests, bounded by the slots of the gateways; None: a gateway has gone, or has taken a sign of life."""
        self._questions: list[_Question] = []
        is_sensitive = encoder.differs_together(*tokenizer.texts([SHORT, LONG]))
        self._schedule = TextSchedule[_Question](0 if is_sensitive else RUN_TOKENS_MAX)

    # --- golden question and first run -------------------------------------------------------------
    def run_plain(self, feeds: dict[str, Array]) -> list[Array]:
        """Return the answer to one request, without a gateway."""
        asked, texts = self._understood(read_content(feeds[REQUEST].item()))
        return [
            element(self._response(asked, texts, [self._encoder.run([one])[0] for one in texts]))
        ]

    # --- threads of the connections ------------------------------------------------------------------
    def listen(self, link: GatewayConnection) -> None:
        """Read requests until the gateway closes its end."""
        link.on_more = partial(self._taken, link)
        receive_requests(link, self.signature, self._read, self._news.put)

    def _taken(self, link: GatewayConnection, number: int, deadline: float) -> None:
        for one in [*self._questions]:
            if one.work.link is link and one.work.ring.number == number:
                one.work.deadline = max(one.work.deadline, deadline)
                one.is_paused = False
        self._news.put(None)

    def _read(self, work: Work, request: InferRequest, content: Any) -> _Question:
        asked, texts = self._understood(content)
        if not texts:  # the golden question has none either
            raise UsageError("the request has an empty list of texts")
        return _Question(work, request, asked, texts)

    def _understood(self, content: Any) -> tuple[EmbeddingRequest | RerankRequest, list[Tokens]]:
        check_task(content, self._settings.task)
        if self._settings.task == EMBED:
            asked = read_embedding_request(content)
            self._encoder.check_dimensions(asked.dimensions)
            return asked, self._tokenizer.texts(asked.texts)
        ranked = read_rerank_request(content)
        return ranked, self._tokenizer.pairs(ranked.query, ranked.documents)

    # --- the main thread -------------------------------------------------------------------------------
    def run(self) -> NoReturn:
        """Answer requests for ever."""
        while True:
            self._hear()
            for one in [*self._questions]:
                if not one.work.ended_at and _is_over(one):
                    self._end(one, Terminated("the request is over"))
            if self._schedule:
                self._step()
            for one in [*self._questions]:
                if not one.is_paused or one.work.link.is_over:
                    self._send(one)

    def _hear(self) -> None:
        """Take new requests; wait for news if there is nothing to do."""
        is_waiting = not self._schedule
        try:
            while True:
                question = self._news.get(block=is_waiting)
                is_waiting = False
                if question is not None:
                    self._begin(question)
        except Empty:
            pass

    def _begin(self, one: _Question) -> None:
        one.work.run_at = one.sent_at = time.monotonic()
        one.work.link.slots.note_running(one.work.ring.slot, one.work.ring.key)
        self._questions.append(one)
        self._schedule.add(one, [len(text.ids) for text in one.texts])

    def _step(self) -> None:
        """Run the model once."""
        run = self._schedule.next_run()
        texts = [question.texts[index] for question, index in run]
        try:
            if len(texts[0].ids) <= RUN_TOKENS_MAX:
                found = self._encoder.run(texts)
            else:  # a long text may take a minute
                with self._stoppable(run[0][0]) as options:
                    found = self._encoder.run(texts, options)
        except (AtollError, MemoryError) as error:
            for question in {question for question, _ in run}:
                self._end(question, error)
            return
        for (question, index), values in zip(run, found, strict=True):
            question.found[index] = values
            if len(question.found) == len(question.texts):
                self._end(question)

    def _end(self, one: _Question, error: AtollError | MemoryError | None = None) -> None:
        """Note that the texts of a request are done, or that it has failed."""
        self._schedule.remove(one)
        one.work.ended_at, one.error = time.monotonic(), error

    def _send(self, one: _Question) -> None:
        """Answer a request that has ended; otherwise say that the model is at work, if that was not said for long."""
        work, error = one.work, one.error
        if not work.ended_at:
            if work.ring.takes_several and time.monotonic() > one.sent_at + SILENCE_S:
                one.is_paused, one.sent_at = True, time.monotonic()
                work.answer(200, None, 0, run_stats(work), is_last=False)
            return
        self._questions.remove(one)
        work.link.slots.note_running(work.ring.slot, None)
        if isinstance(error, Terminated) and not work.is_cancelled:
            error = DeadlineExceeded(
                f"the deadline passed after {len(one.found)} of {len(one.texts)} texts",
                mend="send fewer texts at once",
            )
        if error is None:
            vectors = [one.found[index] for index in range(len(one.texts))]
            try:
                answer = write_answer(
                    work.link.slots.slot(work.ring.slot), one.wanted,
                    [element(self._response(one.asked, one.texts, vectors))],
                    model=self.signature.name, version=self.signature.version, served_by=self._site,
                )  # fmt: skip
            except AtollError as too_large:
                error = too_large
            else:
                ran = run_stats(work)
                tokens = sum(len(text.ids) for text in one.texts)
                ran = replace(ran, prompt_tokens=tokens, prompt_us=ran.run_us)
                work.answer(200, answer.json_bytes, answer.body_bytes, ran)
                return
        work.fail(error, run_stats(work))

    @contextmanager
    def _stoppable(self, one: _Question) -> Iterator[Any]:
        """Return options for a run that ends when nobody waits for the answer any more."""
        options, has_ended = run_options(), threading.Event()

        def watch() -> None:
            while not has_ended.wait(CHECK_EVERY_S):
                options.terminate = _is_over(one)
                for each in self._questions:
                    if not (each.is_paused or each.work.ended_at):
                        self._send(each)

        watching = threading.Thread(target=watch, name="watch", daemon=True)
        watching.start()
        try:
            yield options
        finally:
            has_ended.set()
            watching.join()

    # --- answers -----------------------------------------------------------------------------------------
    def _response(
        self, asked: EmbeddingRequest | RerankRequest, texts: list[Tokens], found: list[Floats]
    ) -> dict[str, Any]:
        tokens = sum(len(one.ids) for one in texts)
        usage = {"prompt_tokens": tokens, "total_tokens": tokens}
        if isinstance(asked, RerankRequest):
            return {"results": _results(asked, found), "usage": usage}
        data = [
            {
                "object": "embedding",
                "index": index,
                "embedding": _vector(asked, self._encoder.finished(one, asked.dimensions)),
            }
            for index, one in enumerate(found)
        ]
        return {"data": data, "usage": usage}


def _is_over(one: _Question) -> bool:
    """Whether nobody waits for the answer any more."""
    return one.work.is_cancelled or time.monotonic() >= one.work.deadline


def _vector(asked: EmbeddingRequest, values: Floats) -> Floats | str:
    return b64encode(values.astype("<f4").tobytes()).decode() if asked.is_base64 else values


def _results(asked: RerankRequest, found: list[Floats]) -> list[dict[str, Any]]:
    """Return the best documents, the most relevant first."""
    scores = [one.item() for one in found]
    order = sorted(range(len(scores)), key=lambda index: -scores[index])
    return [
        {
            "index": index, "relevance_score": scores[index],
            **({"document": {"text": asked.documents[index]}} if asked.has_documents else {}),
        }
        for index in order[: asked.top_n]
    ]  # fmt: skip
