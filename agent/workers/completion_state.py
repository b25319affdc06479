"""One answer of a language model while it is generated."""

from typing import Any

from agent.serving.text_request import TextRequest
from agent.workers.generated_text import GeneratedText
from agent.workers.generation_schedule import TokenSequence
from agent.workers.thinking_text import BEGIN, ThinkingText
from agent.workers.token_sampling import Sampler, Scores, log_probabilities, most_probable
from agent.workers.tokenizer_and_chat_template import Language

TAG_TOKENS_MAX = 16
"""Tokens at the end of a prompt among which ``BEGIN`` is looked for; blanks may follow it."""


class Completion:
    """Chooses the tokens, and turns them into what the client gets."""

    def __init__(
        self,
        language: Language,
        request: TextRequest,
        context: int,
        like: "Completion | None" = None,
    ) -> None:
        """Prepare the prompt and the grammar of the answer.

        Args:
            language: tokenizer and template.
            request: what is wanted.
            context: most tokens of prompt and answer together.
            like: another answer to the same request that has not begun, and has prepared both.

        Raises:
            UsageError: the prompt is too long, or the request cannot be fulfilled.
        """
        if like is None:
            self.prompt, self.grammar = language.prompt(request, context), language.grammar(request)
        else:
            self.prompt, self.grammar = like.prompt, like.grammar and like.grammar.copy()
        self.cached_tokens = 0
        """Number of the prompt's tokens that were not computed again."""
        self.finish = ""
        """Why the answer is complete, in the API's words: ``stop`` or ``length``; empty if it is not."""
        self._language, self._request = language, request
        self._calls = language.calls(request)
        self._sampler = Sampler(request.sampling, request.seed, self.prompt)
        self._text = GeneratedText(request.stop)
        self._thinking = None if request.messages is None else ThinkingText(has_begun=self._thinks)
        """Separates thoughts from the answer; None for a plain completion."""
        self._tokens_max = min(request.tokens_max or context, context - len(self.prompt))
        self.tokens = 0
        """Number of tokens chosen."""
        self._unsent = self._thoughts = ""
        """Text and thoughts that the client has not got."""
        self._logprobs: list[dict[str, Any]] = []

    @property
    def _thinks(self) -> bool:
        """Whether the prompt lets the model begin with thoughts. An answer by a JSON schema has none."""
        end = b"".join(map(self._language.written, self.prompt[-TAG_TOKENS_MAX:]))
        return self._request.schema is None and end.rstrip().endswith(BEGIN.encode())

    @property
    def unfinished(self) -> int:
        """Number of answers that are not complete."""
        return int(not self.finish)

    @property
    def is_stream(self) -> bool:
        """Whether the client wants the text as it comes."""
        return self._request.is_stream

    @property
    def has_news(self) -> bool:
        """Whether there is text that the client has not got."""
        return bool(self._unsent or self._thoughts) or (
            self._calls is not None and self._calls.has_news
        )

    @property
    def keepalive(self) -> dict[str, Any]:
        """An answer without text, which says that more will follow."""
        return {"text": ""}

    def take(self, sequence: TokenSequence, scores: Scores) -> None:
        """Choose the next token by the scores of all tokens.

        Raises:
            UsageError: nothing can follow the JSON schema.
        """
        allowed = scores if self.grammar is None else self.grammar.exclude(scores)
        token = self._sampler.choose(allowed)
        sequence.tokens.append(token)
        self.tokens += 1
        is_complete = self.grammar is not None and self.grammar.take(token)
        if token in self._language.limits.eos:
            self.finish = "stop"
        else:
            content = self._language.content(token)
            if self._calls is not None:
                content = self._calls.add(self._language.written(token))
            is_text = self._calls is None or not self._calls.is_calling
            if self._request.logprobs is not None and is_text:
                self._note_probability(token, scores, self._request.logprobs)
            self._write(self._text.add(content))
            if is_complete or self._text.is_stopped:
                self.finish = "stop"
            elif self.tokens >= self._tokens_max:
                self.finish = "length"
        if self.finish:
            if self._calls is not None:
                self._write(self._text.add(self._calls.finish()))
                if self._calls.count and self.finish == "stop":
                    self.finish = "tool_calls"
            self._write(self._text.finish(), is_last=True)

    def _write(self, text: str, *, is_last: bool = False) -> None:
        if self._thinking is not None:
            thoughts, text = self._thinking.add(text, is_last=is_last)
            self._thoughts += thoughts
        self._unsent += text

    def response(self) -> dict[str, Any]:
        """Return what is new since the last call; with the end also why it ended, and the numbers of tokens."""
        found: dict[str, Any] = {"text": self._unsent}
        if self._thoughts:
            found["reasoning_content"] = self._thoughts
        self._unsent = self._thoughts = ""
        if self._calls is not None and self._calls.has_news:
            found["tool_calls"] = self._calls.take_news()
        if self._request.logprobs is not None:
            found["logprobs"], self._logprobs = self._logprobs, []
        if self.finish:
            found["finish_reason"] = self.finish
            found["usage"] = {
                "prompt_tokens": len(self.prompt), "completion_tokens": self.tokens,
                "total_tokens": len(self.prompt) + self.tokens,
                "prompt_tokens_details": {"cached_tokens": self.cached_tokens},
            }  # fmt: skip
        return found

    def _note_probability(self, token: int, scores: Scores, alternatives: int) -> None:
        logarithms = log_probabilities(scores)

        def described(one: int) -> dict[str, Any]:
            content = self._language.content(one)
            text = content.decode("utf-8", "replace")
            return {"token": text, "logprob": float(logarithms[one]), "bytes": [*content]}

        best = most_probable(logarithms, alternatives)
        self._logprobs.append(described(token) | {"top_logprobs": [described(one) for one in best]})
