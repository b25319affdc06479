"""Answers the gateway's requests for text, several at once.

A thread for each connection reads requests and tokenizes their prompts. The main thread runs the model and sends the
text. It never waits for a gateway: what was generated before the gateway has taken the former piece is sent with the
next one.
"""

import time
from collections import deque
from contextlib import suppress
from dataclasses import dataclass, field, replace
from threading import Lock
from typing import Any, NoReturn

from agent.features.language.logic.text_request import COUNT_ONLY, read_text_request
from agent.features.language.workers.generation.completion_state import Completion
from agent.features.language.workers.generation.schedule import TokenSequence
from agent.features.language.workers.generation.several_completions import SeveralCompletions
from agent.features.language.workers.generation.text_generation import StepFailed, TextGeneration
from agent.features.language.workers.generation.tokenizer_and_chat_template import Preparer
from agent.features.language.workers.request_json import RequestInbox, element, failure, read_content
from agent.foundation.errors import AtollError, Busy, UsageError
from agent.logic.serving.language_interface import REQUEST
from agent.logic.serving.language_tasks import GENERATE, check_task
from agent.logic.serving.model_signature import Signature
from agent.logic.serving.request import InferRequest
from agent.logic.serving.shared_memory_doorbell import RunStats
from agent.logic.serving.token_cost import ANSWER_TOKEN_COST, PROMPT_TOKENS
from agent.workers.runtime.exceptions import Terminated
from agent.workers.runtime.request_state import GatewayConnection, Work
from agent.workers.runtime.tensors import Array, send_answer

REFUSAL_MARGIN_S = 1.0
"""A request that found no room is refused this long before its deadline, so that the forwarding site hears of it in
time.
"""
COUNTED_MAX = 1 << 18
"""Tokens that are counted even if the model takes fewer: clients count to find out whether a prompt fits."""
STEP_DECAY = 0.9
"""The remembered duration of the longest run of the model is multiplied by this after each shorter run."""


@dataclass(slots=True, eq=False)
class _Answer:
    work: Work
    request: InferRequest
    completion: Completion | SeveralCompletions
    sequences: list[TokenSequence] = field(default_factory=list)
    """One for each answer that the model is writing; empty before the request begins and after it has ended."""
    error: AtollError | MemoryError | None = None
    has_waited: bool = False
    """There was no room for it when it came."""
    first_at: float = 0.0
    """When the prompt was read and the first token chosen."""

    def stats(self) -> RunStats:
        """Return how long it has taken for how many tokens."""
        ran, completion = self.work.stats(), self.completion
        # A keepalive may come before the first token.
        prompt_s = max(0.0, self.first_at - self.work.run_at)
        if prompt_s and len(completion.start) < len(completion.prompt):
            prompt_s = 0.0  # it was read token by token, which routing must not learn from
        return replace(
            ran,
            prompt_tokens=len(completion.prompt) - completion.cached_tokens,
            prompt_us=round(prompt_s * 1e6),
            answer_tokens=completion.tokens,
            cached_tokens=completion.cached_tokens,
        )


class LanguageRequests:
    """Runs the model on requests."""

    trial = f'{{"prompt": "{"Hello " * 32}", "max_tokens": 16, "temperature": 0}}'
    """The first request, which shows how long prompts and answers take."""
    trial_cost = 32 + 16 * ANSWER_TOKEN_COST
    """Tokens of a prompt that would take as long."""

    def __init__(
        self, language: Preparer, generation: TextGeneration, signature: Signature, site: str, context: int
    ) -> None:
        """Prepare to answer.

        Args:
            language: tokenizer and template.
            generation: has the model.
            signature: as ``language_signature`` returns it.
            site: this site's name, for answers.
            context: most tokens of prompt and answer together.
        """
        self._language, self._generation, self.signature = language, generation, signature
        self._site, self._context = site, context
        self._inbox = RequestInbox(signature, self._read)
        self._waiting: deque[_Answer] = deque()
        """Bounded by the slots of the gateways."""
        self._answers: list[_Answer] = []
        """The requests that have begun."""
        self._links: list[GatewayConnection] = []
        self._has_room = True
        """Whether another request could begin, as the gateways were told."""
        self._room_lock = Lock()
        """Held while ``_has_room`` is published, so that a new gateway gets the latest value."""
        self._step_s = 0.0
        """Duration of the longest of the last runs of the model."""

    # --- golden question and first run -------------------------------------------------------------
    def run_plain(self, feeds: dict[str, Array]) -> list[Array]:
        """Return the whole answer to one request, without a gateway and without the numbers of tokens."""
        completion = self._completion(read_content(feeds[REQUEST].item()))
        sequence = self._generation.join(completion.start)
        while not completion.finish:
            for _, scores in self._generation.step():
                completion.take(sequence, scores)
        self._generation.leave(sequence)
        completion.close()
        found = completion.response()
        del found["usage"]
        for choice in found.get("choices", [found]):  # golden answers are the same in all releases
            choice.pop("stop_reason", None)
        return [element(found)]

    # --- threads of the connections ------------------------------------------------------------------
    def listen(self, link: GatewayConnection) -> None:
        """Read requests until the gateway closes its end."""
        with self._room_lock:
            self._links.append(link)
            link.slots.runners = int(self._has_room)
        try:
            self._inbox.listen(link)
        finally:
            self._links.remove(link)

    def _read(self, work: Work, request: InferRequest, content: Any) -> _Answer | None:
        if isinstance(content, dict) and COUNT_ONLY.items() <= content.items():
            begun_s = time.monotonic()
            output = element({"usage": {"prompt_tokens": self._count(content)}})
            ran = RunStats(compute_us=1 + int(1e6 * (time.monotonic() - begun_s)))  # routing learns only from runs
            send_answer(work, request, [output], self.signature, self._site, ran)
            return None
        return _Answer(work, request, self._completion(content))

    def _count(self, content: Any) -> int:
        """Return the number of the prompt's tokens, without running the model."""
        check_task(content, GENERATE)
        request = read_text_request(content, self._language.limits.defaults)
        prepared = self._language.prepare(request, max(self._context, COUNTED_MAX))
        prepared.close()
        return len(prepared.prompt)

    def _completion(self, content: Any) -> Completion | SeveralCompletions:
        check_task(content, GENERATE)
        request = read_text_request(content, self._language.limits.defaults)
        kind = SeveralCompletions if request.choices > 1 else Completion
        completion = kind(self._language, request, self._context)
        if (last := max(completion.prompt)) >= self._generation.vocabulary:
            text = self._language.vocabulary.spell(last).decode("utf-8", "replace")
            completion.close()
            if not text:
                raise UsageError(
                    f"prompt has the token {last}, and the model's last one is {self._generation.vocabulary - 1}",
                    mend="send a text, or the tokens of this model's tokenizer",
                )
            raise UsageError(
                f"the model does not know {text!r:.80}",
                why="only its tokenizer does",
                mend="leave it out of the prompt",
            )
        return completion

    # --- the main thread -------------------------------------------------------------------------------
    def run(self) -> NoReturn:
        """Answer requests for ever."""
        while True:
            is_idle = not self._waiting and not any(answer.sequences for answer in self._answers)
            self._waiting += self._inbox.take(is_waiting=is_idle)
            self._end_unwanted()
            while self._waiting and self._generation.has_room(len(self._waiting[0].completion.prompt)):
                self._begin(self._waiting.popleft())
            for answer in self._waiting:
                answer.has_waited = True
            for answer in self._answers:
                self._add_sequences(answer)
            self._publish_room()
            self._step()
            self._answers = [answer for answer in self._answers if not self._send(answer)]
            self._publish_room()  # the next request may be long in coming

    def _publish_room(self) -> None:
        """Tell the gateways whether another request could begin; if not, they ask another site first."""
        has_room = not self._waiting and self._generation.has_room(PROMPT_TOKENS)
        if has_room == self._has_room:
            return
        with self._room_lock:
            self._has_room = has_room
            for link in [*self._links]:
                with suppress(ValueError):  # it is being closed
                    link.slots.runners = int(has_room)

    def _end_unwanted(self) -> None:
        """End what nobody waits for any more, and what would be late after another run of the model."""
        now = time.monotonic() + self._step_s
        for answer in (*self._answers, *self._waiting):
            margin_s = REFUSAL_MARGIN_S if answer.has_waited and not answer.work.run_at else 0.0
            is_late = now + margin_s >= answer.work.deadline and not answer.completion.finish
            if answer.error is None and (answer.work.is_cancelled or is_late):
                is_refused = answer.has_waited and not (answer.work.run_at or answer.work.is_cancelled)
                self._end(answer, _no_room() if is_refused else Terminated("the request is over"))
        over = [answer for answer in self._waiting if answer.error is not None]
        for answer in over:
            self._waiting.remove(answer)
            self._send(answer)

    def _begin(self, one: _Answer) -> None:
        one.work.begin_run()
        self._join(one)
        one.completion.cached_tokens = one.sequences[0].cached
        self._answers.append(one)

    def _join(self, one: _Answer) -> None:
        owner = int.from_bytes(one.work.ring.turn.cache_salt)
        one.sequences.append(self._generation.join(one.completion.start, owner))

    def _add_sequences(self, one: _Answer) -> None:
        """Generate several answers to one request in parallel.

        That begins once the prompt is read and no other request needs a row.
        """
        while (
            one.first_at
            and 0 < len(one.sequences) < one.completion.unfinished
            and not self._waiting
            and self._generation.has_room(len(one.completion.prompt), rows=2)
        ):
            self._join(one)

    def _end(self, one: _Answer, error: AtollError | MemoryError | None = None) -> None:
        """End an answer that is complete or has failed, and free its row in the cache."""
        one.error = error
        one.completion.close()
        one.work.ended_at = time.monotonic()
        for sequence in one.sequences:
            self._generation.leave(sequence)
        one.sequences.clear()

    def _step(self) -> None:
        begun = time.monotonic()
        try:
            found = self._generation.step()
        except StepFailed as error:
            found = []
            for answer in self._answers:
                if not error.sequences.isdisjoint(answer.sequences):
                    self._end(answer, error)
        self._step_s = max(time.monotonic() - begun, self._step_s * STEP_DECAY)
        by_sequence = {sequence: owner for owner in self._answers for sequence in owner.sequences}
        for sequence, scores in found:
            answer = by_sequence[sequence]
            if answer.error is not None:  # another one of its answers has failed
                continue
            try:
                answer.completion.take(sequence, scores)
                answer.first_at = answer.first_at or time.monotonic()
            except Exception as error:  # noqa: BLE001 - the others go on
                self._end(answer, failure(error, self.signature.name))
            else:
                if answer.completion.finish:
                    self._end(answer)
                elif len(answer.sequences) > answer.completion.unfinished:
                    answer.sequences.remove(sequence)
                    self._generation.leave(sequence)

    def _send(self, one: _Answer) -> bool:
        """Send what is new if the gateway can take it; return whether that was the last answer."""
        work, completion = one.work, one.completion
        is_last = bool(completion.finish)
        if work.is_paused and not work.link.is_over:
            return False
        if one.error is None and work.is_cancelled:  # while the model ran
            self._end(one, Terminated("the request is over"))
        is_text = is_last or (completion.has_news and completion.is_stream)
        if one.error is None and not is_text and not work.needs_keepalive:
            return False
        if is_last or one.error is not None:
            work.mark_running(False)
        if one.error is not None:
            work.fail(one.error, one.stats() if one.first_at else None)
            return True
        output = element(completion.response() if is_text else completion.keepalive)
        try:
            send_answer(work, one.request, [output], self.signature, self._site, one.stats(), is_last=is_last)
        except AtollError as error:  # it is too large
            self._end(one, error)
            return self._send(one)
        return is_last


def _no_room() -> Busy:
    return Busy(
        "the site is busy",
        why="the texts under way leave no memory for this one",
        mend="try again later, or raise serving.text_memory_bytes",
    )
