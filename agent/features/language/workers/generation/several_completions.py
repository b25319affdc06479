"""Several answers to one request, written at the same time as far as the model has room."""

from dataclasses import replace
from typing import Any

from agent.features.language.logic.text_request import TextRequest
from agent.features.language.workers.generation.completion_state import Completion
from agent.features.language.workers.generation.schedule import TokenSequence
from agent.features.language.workers.generation.token_sampling import Scores
from agent.features.language.workers.generation.tokenizer_and_chat_template import Preparer


class SeveralCompletions:
    """Behaves as one ``Completion``, whose responses have a part for each answer.

    It takes the scores of one or several sequences, which all begin with the prompt. When the answer of one is
    complete, the sequence is cut back to the prompt for the next answer, so the prompt is computed once.
    """

    def __init__(self, language: Preparer, request: TextRequest, context: int) -> None:
        """Arguments and exceptions as those of ``Completion``."""
        first, seed = Completion(language, request, context), request.seed
        self._all = [first]
        for number in range(1, request.choices):
            other = replace(request, seed=None if seed is None else seed + number)
            self._all.append(Completion(language, other, context, first))
        self._coming = iter(self._all)
        self._writing: dict[TokenSequence, Completion] = {}
        self._ended: set[int] = set()
        """Indexes of answers of which the client has got the end."""
        self.prompt, self.cached_tokens, self.close = first.prompt, 0, first.close
        self.start = first.start

    @property
    def unfinished(self) -> int:
        """Number of answers that are not complete."""
        return sum(completion.unfinished for completion in self._all)

    @property
    def finish(self) -> str:
        """Why the last answer is complete; empty if one is not."""
        return "" if self.unfinished else self._all[-1].finish

    @property
    def tokens(self) -> int:
        """Number of tokens chosen."""
        return sum(completion.tokens for completion in self._all)

    @property
    def is_stream(self) -> bool:
        """Whether the client wants the text as it comes."""
        return self._all[0].is_stream

    @property
    def has_news(self) -> bool:
        """Whether there is something that the client has not got."""
        return any(self._is_new(index) for index in range(len(self._all)))

    @property
    def keepalive(self) -> dict[str, Any]:
        """An answer without text, which says that more will follow."""
        index = next(index for index, completion in enumerate(self._all) if completion.unfinished)
        return {"choices": [{"index": index, "text": ""}]}

    def take(self, sequence: TokenSequence, scores: Scores) -> None:
        """Choose the next token of the answer that the sequence writes."""
        if sequence not in self._writing:
            self._writing[sequence] = next(self._coming)
        one = self._writing[sequence]
        one.take(sequence, scores)
        if one.finish and self.unfinished:
            del self._writing[sequence]
            sequence.rewind(len(self.prompt))

    def response(self) -> dict[str, Any]:
        """Return what is new since the last call, and at the end the numbers of tokens."""
        parts = []
        usage: dict[str, Any] = {}
        for index, completion in enumerate(self._all):
            if self._is_new(index):
                part = completion.response()
                if found := part.pop("usage", {}):
                    self._ended.add(index)
                    usage = found
                parts.append({"index": index, **part})
        if not self.finish:
            return {"choices": parts}
        usage |= {
            "completion_tokens": self.tokens,
            "total_tokens": len(self.prompt) + self.tokens,
            "prompt_tokens_details": {"cached_tokens": self.cached_tokens},
        }
        if thoughts := sum(completion.thought_tokens for completion in self._all):
            usage["completion_tokens_details"] = {"reasoning_tokens": thoughts}
        return {"choices": parts, "usage": usage}

    def _is_new(self, index: int) -> bool:
        one = self._all[index]
        return one.has_news or (bool(one.finish) and index not in self._ended)
