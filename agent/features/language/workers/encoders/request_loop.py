"""Answers the gateway's requests for embeddings and for the relevance of documents, several at once.

A thread for each connection reads requests and tokenizes their texts. The main thread runs the model on texts of all
requests together, and sends each answer when its last text is done.
"""

import threading
import time
from base64 import b64encode
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Any, NoReturn

from agent.features.language.logic.encoder_request import (
    BASE64_NUMBER_BYTES,
    ITEM_BYTES,
    EmbeddingRequest,
    RerankRequest,
    read_embedding_request,
    read_rerank_request,
)
from agent.features.language.workers.encoders.encoder import Encoder, EncoderSettings, Floats, Tokens
from agent.features.language.workers.encoders.schedule import RUN_TOKENS_MAX, TextSchedule
from agent.features.language.workers.encoders.tokenizer import EncoderTokenizer
from agent.features.language.workers.request_json import RequestInbox, element, read_content
from agent.foundation.errors import AtollError, UsageError
from agent.logic.serving.error_responses import DeadlineExceeded, TooLarge
from agent.logic.serving.language_interface import REQUEST
from agent.logic.serving.language_tasks import EMBED, RERANK, check_task
from agent.logic.serving.model_signature import Signature
from agent.logic.serving.request import InferRequest
from agent.workers.runtime.exceptions import Terminated
from agent.workers.runtime.request_state import GatewayConnection, Work
from agent.workers.runtime.session import run_options
from agent.workers.runtime.tensors import Array, send_answer

CHECK_EVERY_S = 0.1
TRIAL_TOKENS = 32
SHORT, LONG = "Hello", "Hello " * TRIAL_TOKENS
"""Texts for the first runs."""
TRIALS = {
    EMBED: f'{{"task": "{EMBED}", "input": "{LONG}"}}',
    RERANK: f'{{"task": "{RERANK}", "query": "{SHORT}", "documents": ["{LONG}"]}}',
}
DIGITS_MARGIN = 1.02
"""The numbers of some vectors have more digits than those of others."""


@dataclass(slots=True, eq=False)
class _PendingRequest:
    """One request and what is known of its answer."""

    work: Work
    request: InferRequest
    parsed: EmbeddingRequest | RerankRequest
    texts: list[Tokens]
    found: dict[int, Floats] = field(default_factory=dict)
    """Vector or score of each text that the model has read."""
    error: AtollError | MemoryError | None = None


class EncoderRequests:
    """Runs the model on requests."""

    def __init__(
        self,
        encoder: Encoder,
        tokenizer: EncoderTokenizer,
        settings: EncoderSettings,
        signature: Signature,
        site: str,
        answer_bytes_max: int = 0,
    ) -> None:
        """``site``: this site's name, for answers; ``answer_bytes_max``: see ``LanguageSettings``."""
        self._answer_bytes_max = answer_bytes_max
        self._encoder, self._tokenizer, self._settings = encoder, tokenizer, settings
        self.signature, self._site = signature, site
        self.trial, self.trial_cost = TRIALS[settings.task], TRIAL_TOKENS
        """See ``LanguageRequests``."""
        self._inbox = RequestInbox(signature, self._read)
        self._questions: list[_PendingRequest] = []
        sample = encoder.finished(encoder.run(tokenizer.texts([SHORT]))[0], None)
        self._number_bytes = DIGITS_MARGIN * len(element(sample).item()) / len(sample)
        """The length of a number of this model's vectors in JSON."""
        is_sensitive = encoder.differs_together(*tokenizer.texts([SHORT, LONG]))
        self._schedule = TextSchedule[_PendingRequest](0 if is_sensitive else RUN_TOKENS_MAX)

    # --- golden question and first run -------------------------------------------------------------
    def run_plain(self, feeds: dict[str, Array]) -> list[Array]:
        """Return the answer to one request, without a gateway."""
        parsed, texts = self._tokenize(read_content(feeds[REQUEST].item()))
        return [element(self._response(parsed, texts, [self._encoder.run([text])[0] for text in texts]))]

    # --- threads of the connections ------------------------------------------------------------------
    def listen(self, link: GatewayConnection) -> None:
        """Read requests until the gateway closes its end."""
        self._inbox.listen(link)

    def _read(self, work: Work, request: InferRequest, content: Any) -> _PendingRequest:
        parsed, texts = self._tokenize(content)
        if not texts:  # the golden question has none either
            raise UsageError("the request has an empty list of texts")
        if isinstance(parsed, EmbeddingRequest):
            texts = texts[: parsed.only_first]
            bytes_max = len(work.slot)
            if self._answer_bytes_max and not work.ring.is_call:
                bytes_max = self._answer_bytes_max
            self._check_answer_size(parsed, len(texts), bytes_max)
        return _PendingRequest(work, request, parsed, texts)

    def _check_answer_size(self, parsed: EmbeddingRequest, count: int, bytes_max: int) -> None:
        """Refuse texts whose vectors would not fit into a response, before they are computed."""
        number_bytes = BASE64_NUMBER_BYTES if parsed.is_base64 else self._number_bytes
        most = int(bytes_max / ((parsed.dimensions or self._encoder.width) * number_bytes + ITEM_BYTES))
        if count > most:
            raise TooLarge(
                f"the response for {count} texts would be too large",
                why=f"the limit is {bytes_max} bytes",
                mend=f"send at most {most} per request"
                + ("" if parsed.is_base64 else ', or "encoding_format": "base64"'),
            )

    def _tokenize(self, content: Any) -> tuple[EmbeddingRequest | RerankRequest, list[Tokens]]:
        check_task(content, self._settings.task)
        if self._settings.task == EMBED:
            parsed = read_embedding_request(content)
            self._encoder.check_dimensions(parsed.dimensions)
            return parsed, self._tokenizer.texts(parsed.texts, parsed.truncation, parsed.prompt_name)
        ranked = read_rerank_request(content)
        return ranked, self._tokenizer.pairs(ranked.query, ranked.documents, ranked.truncation)

    # --- the main thread -------------------------------------------------------------------------------
    def run(self) -> NoReturn:
        """Answer requests for ever."""
        while True:
            for question in self._inbox.take(is_waiting=not self._schedule):
                self._begin(question)
            for question in [*self._questions]:
                if not question.work.ended_at and question.work.is_over:
                    self._end(question, Terminated("the request is over"))
            if self._schedule:
                self._step()
            for question in [*self._questions]:
                if not question.work.is_paused or question.work.link.is_over:
                    self._send(question)

    def _begin(self, one: _PendingRequest) -> None:
        one.work.begin_run()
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

    def _end(self, one: _PendingRequest, error: AtollError | MemoryError | None = None) -> None:
        """Note that the texts of a request are done, or that it has failed."""
        self._schedule.remove(one)
        one.work.ended_at, one.error = time.monotonic(), error

    def _send(self, one: _PendingRequest) -> None:
        """Answer a request that has ended; otherwise send a keepalive if one is due."""
        work, error = one.work, one.error
        if not work.ended_at:
            if work.ring.takes_several and work.needs_keepalive:
                work.send_keepalive()
            return
        self._questions.remove(one)
        work.mark_running(False)
        if isinstance(error, Terminated) and not work.is_cancelled:
            error = DeadlineExceeded(
                f"the deadline passed after {len(one.found)} of {len(one.texts)} texts",
                mend="send fewer texts per request",
            )
        if error is not None:
            work.fail(error)
            return
        vectors = [one.found[index] for index in range(len(one.texts))]
        output = element(self._response(one.parsed, one.texts, vectors))
        ran = work.stats()
        tokens = sum(len(text.ids) for text in one.texts)
        ran = replace(ran, prompt_tokens=tokens, prompt_us=ran.run_us)
        try:
            send_answer(work, one.request, [output], self.signature, self._site, ran)
        except AtollError as too_large:
            work.fail(too_large)

    @contextmanager
    def _stoppable(self, one: _PendingRequest) -> Iterator[Any]:
        """Return options for a run that ends when nobody waits for the answer any more."""
        options, has_ended = run_options(), threading.Event()

        def watch() -> None:
            while not has_ended.wait(CHECK_EVERY_S):
                options.terminate = one.work.is_over
                for each in self._questions:
                    if not (each.work.is_paused or each.work.ended_at):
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
        self, parsed: EmbeddingRequest | RerankRequest, texts: list[Tokens], found: list[Floats]
    ) -> dict[str, Any]:
        tokens = sum(len(text.ids) for text in texts)
        usage = {"prompt_tokens": tokens, "total_tokens": tokens}
        if isinstance(parsed, RerankRequest):
            return {"results": _results(parsed, found), "usage": usage}
        data = [
            {
                "object": "embedding",
                "index": index,
                "embedding": _vector(parsed, self._encoder.finished(vector, parsed.dimensions)),
            }
            for index, vector in enumerate(found)
        ]
        return {"data": data, "usage": usage}


def _vector(parsed: EmbeddingRequest, values: Floats) -> Floats | str:
    return b64encode(values.astype("<f4").tobytes()).decode() if parsed.is_base64 else values


def _results(parsed: RerankRequest, found: list[Floats]) -> list[dict[str, Any]]:
    """Return the best documents, the most relevant first."""
    scores = [score.item() for score in found]
    order = sorted(range(len(scores)), key=lambda index: -scores[index])
    return [
        {
            "index": index,
            "relevance_score": scores[index],
            **({"document": {"text": parsed.documents[index]}} if parsed.has_documents else {}),
        }
        for index in order[: parsed.top_n]
    ]
