"""One answer of a language model while it is generated.

Thoughts come first, and nothing that a request says about the answer applies to them: no grammar, no stop text, no
bias, and no calls are looked for. So a model whose answer has a grammar is free until it is clear that the answer
begins.
"""

from dataclasses import replace
from typing import Any

import numpy as np

from agent.features.language.logic.text_request import TextRequest
from agent.features.language.workers.generation.generated_text import GeneratedText
from agent.features.language.workers.generation.prompt_echo import PromptEcho, described_token
from agent.features.language.workers.generation.schedule import TokenSequence
from agent.features.language.workers.generation.thinking_text import ThinkingText
from agent.features.language.workers.generation.token_sampling import Sampler, Scores
from agent.features.language.workers.generation.tokenizer_and_chat_template import TAG_TOKENS_MAX, Prepared, Preparer
from agent.features.language.workers.generation.tool_call_reader import ToolCallReader


class Completion:
    """Chooses the tokens, and turns them into what the client gets."""

    def __init__(
        self, language: Preparer, request: TextRequest, context: int, like: "Completion | None" = None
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
        prepared = language.prepare(request, context) if like is None else like.prepared
        self.prepared: Prepared = prepared
        self.prompt, self.close = prepared.prompt, prepared.close
        self._grammar = prepared.grammar and prepared.grammar.copy()
        self.cached_tokens = 0
        """Number of the prompt's tokens that were not computed again."""
        self.finish = ""
        """Why the answer is complete, in the API's words: ``stop`` or ``length``; empty if it is not."""
        self._language, self._request = language, request
        self._calls = None
        if functions := request.tools.functions:
            self._calls = ToolCallReader(prepared.form, functions, is_text_free=request.may_be_text)
        self._sampler = Sampler(request.sampling, request.seed, self.prompt)
        self._text, self._thoughts = GeneratedText(request.stop), GeneratedText(())
        self._thinking = ThinkingText(language.thinking.begin, language.thinking.end, "answer")
        if request.messages is not None:
            self._thinking.part = "thoughts" if prepared.is_thinking else "beginning"
        self._is_answering = self._thinking.part == "answer"
        """Whether the grammar applies."""
        self._forced: list[int] = []
        """The next tokens, whatever their scores."""
        self._blank_tokens = 0
        """Number of tokens since the thoughts have ended."""
        self._has_blank = language.vocabulary.adds_blank and request.is_new_message
        """Whether a blank that comes next is no part of the text."""
        wanted = context if request.tokens_max is None else request.tokens_max
        self._tokens_max = min(wanted, context - len(self.prompt))
        self.tokens = self.thought_tokens = 0
        """Number of tokens chosen, and of those in thoughts."""
        self._echo = PromptEcho(language.vocabulary, request, self.prompt) if request.echoes else None
        """Set until the prompt has been repeated."""
        self.start = self.prompt if self._echo is None else self._echo.start
        """The tokens that the model reads before the first call of ``take``."""
        self._unsent = self._unsent_thoughts = ""
        """Text and thoughts that the client has not got."""
        self._logprobs: list[dict[str, Any]] = []
        self._undecided: list[dict[str, Any]] = []
        """Log probabilities of tokens that may turn out to begin thoughts."""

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
        return bool(self._unsent or self._unsent_thoughts) or (self._calls is not None and self._calls.has_news)

    @property
    def keepalive(self) -> dict[str, Any]:
        """An answer without text, which says that more will follow."""
        return {"text": ""}

    def take(self, sequence: TokenSequence, scores: Scores) -> None:
        """Choose the next token by the scores of all tokens.

        Raises:
            UsageError: nothing can follow the JSON schema.
        """
        if self._echo is not None:
            if self._echo.take(sequence, scores):
                return
            self._unsent, self._logprobs, self._echo = self._echo.text, self._echo.logprobs, None
            if not self._tokens_max:
                self.finish = "length"
                return
        self._choose(sequence, scores)

    def _choose(self, sequence: TokenSequence, scores: Scores) -> None:
        if self._grammar is None:
            token = self._draw(scores)
        elif not self._is_answering and (free := self._before_answer(scores)) is not None:
            token = free
        elif self._begin_answer(sequence):
            return
        else:
            token = self._sampler.draw(self._grammar.exclude(scores))
            if self._grammar.take(token):
                self.finish = "stop"
        self._sampler.note(token)
        sequence.tokens.append(token)
        self.tokens += 1
        self.thought_tokens += self._thinking.part == "thoughts"
        if token in self._language.limits.eos:
            self.finish = "stop"
            if self._request.echoes:  # harnesses drop the last entry, as that of the answer
                self._note_probability(token, scores)
        else:
            self._write(self._spell_token(token))
            self._note_probability(token, scores)
            if self._text.is_stopped:
                self.finish = "stop"
            elif not self.finish and self.tokens >= self._tokens_max:
                self.finish = "length"
        if self.finish:
            self._write_rest()

    def _draw(self, scores: Scores) -> int:
        """Return a token without regard to the grammar. Of thoughts, ``logit_bias`` can only concern the tags."""
        language, part = self._language, self._thinking.part
        biased = None
        if part == "thoughts":
            biased = [*language.thinking.end_tokens[:1], *language.limits.eos]
        elif part == "beginning" and self._request.sampling.logit_bias:
            best = int(scores.argmax())
            is_tag = self._spell_token(best) == language.thinking.begin
            if is_tag and best not in dict(self._request.sampling.logit_bias):
                biased = []
        return self._sampler.draw(scores, biased)

    def _before_answer(self, scores: Scores) -> int | None:
        """Return a token of the thoughts, their tags or the blanks beside them; None if the answer begins."""
        if self._forced:
            return self._forced.pop(0)
        part, eos = self._thinking.part, self._language.limits.eos
        while True:
            token, then = self._draw(scores), replace(self._thinking)
            then.add(written := self._spell_token(token))
            if part != "thoughts" or then.part != "answer":
                break
            # The token reaches from the end tag into the answer, past its grammar.
            scores = scores.copy()
            scores[token] = -np.inf
        if part == "thoughts":
            if token in eos and not self._request.may_be_text:  # the answer is still owed
                token, *self._forced = self._language.thinking.end_tokens
            return token
        if token in eos or not written or then.part == "answer":
            return None
        if then.part == "thoughts":
            return token
        self._blank_tokens += part == "blanks"
        waited = self._blank_tokens if part == "blanks" else self.tokens
        return token if waited < TAG_TOKENS_MAX and self.tokens + 1 < self._tokens_max else None

    def _begin_answer(self, sequence: TokenSequence) -> bool:
        """Let the grammar apply; return whether tokens were taken back because they have not begun thoughts."""
        self._is_answering = True
        if self._thinking.part != "beginning":
            return False
        self._thinking = replace(self._thinking, part="answer", held=b"")
        if not self.tokens:
            return False
        self._sampler = Sampler(self._request.sampling, self._request.seed, self.prompt)
        self.tokens, self._undecided = 0, []
        sequence.rewind(len(self.prompt))
        return True

    def _spell_token(self, token: int) -> bytes:
        """Return the bytes of a token; a special token has bytes only if it marks thoughts or calls."""
        vocabulary, thinking = self._language.vocabulary, self._thinking
        found = vocabulary.spell(token)
        is_tag = (thinking.part, found) in (("beginning", thinking.begin), ("thoughts", thinking.end))
        is_call = self._calls is not None and self._is_answering
        return found if is_tag or is_call else vocabulary.content(token)

    def _write(self, written: bytes, *, is_last: bool = False) -> None:
        thoughts, answer = self._thinking.add(written, is_last=is_last)
        self._unsent_thoughts += self._thoughts.add(thoughts)
        if self._has_blank and answer:
            answer, self._has_blank = answer.removeprefix(b" "), False
        if self._calls is not None and answer:
            answer = self._calls.add(answer)
        self._unsent += self._text.add(answer)

    def _write_rest(self) -> None:
        """Write what was held back."""
        self._write(b"", is_last=True)
        self._logprobs += self._undecided
        self._unsent_thoughts += self._thoughts.finish()
        if self._calls is not None:
            self._unsent += self._text.add(self._calls.finish())
            if self._calls.count and self.finish == "stop":
                self.finish = "tool_calls"
        self._unsent += self._text.finish()

    def response(self) -> dict[str, Any]:
        """Return what is new since the last call; with the end also why it ended, and the numbers of tokens."""
        found: dict[str, Any] = {"text": self._unsent}
        if self._unsent_thoughts:
            found["reasoning_content"] = self._unsent_thoughts
        self._unsent = self._unsent_thoughts = ""
        if self._calls is not None and self._calls.has_news:
            found["tool_calls"] = self._calls.take_news()
        if self._request.logprobs is not None:
            found["logprobs"], self._logprobs = self._logprobs, []
        if self.finish:
            found["finish_reason"] = self.finish
            found["usage"] = {
                "prompt_tokens": len(self.prompt),
                "completion_tokens": self.tokens,
                "total_tokens": len(self.prompt) + self.tokens,
                "prompt_tokens_details": {"cached_tokens": self.cached_tokens},
            }
            if self.thought_tokens:
                found["usage"]["completion_tokens_details"] = {"reasoning_tokens": self.thought_tokens}
            if self._text.is_stopped:
                found["stop_reason"] = self._text.stopped_by
        return found

    def _note_probability(self, token: int, scores: Scores) -> None:
        """Note the log probabilities of a token that has been written, if it is text of the answer."""
        part, alternatives = self._thinking.part, self._request.logprobs
        is_calling = self._calls is not None and self._calls.is_calling
        if alternatives is None or is_calling or part in ("thoughts", "blanks"):
            self._undecided = []
            return
        vocabulary = self._language.vocabulary
        self._undecided.append(described_token(vocabulary, self._request, token, scores))
        if part == "answer":
            self._logprobs += self._undecided
            self._undecided = []
