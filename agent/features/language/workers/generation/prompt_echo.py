"""Repeats a prompt with the log probability of each token, by which evaluation harnesses rate given answers.

A decoder gives scores only after the last token that it has read. So the model starts with the prompt's first token,
and gets the others one by one as if it had chosen them. That runs beside other requests, at the speed of writing.
"""

from collections.abc import Sequence
from typing import Any

from agent.features.language.logic.text_request import TextRequest
from agent.features.language.workers.generation.schedule import TokenSequence
from agent.features.language.workers.generation.token_sampling import Scores, log_probabilities, most_probable
from agent.features.language.workers.generation.vocabulary import Vocabulary


class PromptEcho:
    """The part of a completion that comes before its first token."""

    def __init__(self, vocabulary: Vocabulary, request: TextRequest, prompt: list[int]) -> None:
        """``prompt``: the request's tokens."""
        self._vocabulary, self._request, self._prompt = vocabulary, request, prompt
        self._shares = [*map(vocabulary.spell, prompt)]
        """The bytes that each token has in ``text``."""
        if isinstance(request.prompt, str):
            self.text = request.prompt
            self._shares = _within(self._shares, request.prompt.encode())
        else:
            self.text = b"".join(self._shares).decode("utf-8", "replace")
        self.start, self.logprobs = prompt, list[dict[str, Any]]()
        if request.logprobs is not None:
            self.start = prompt[:1]
            first = vocabulary.spell(prompt[0]).decode("utf-8", "replace")
            self._note({"token": first, "logprob": None, "top_logprobs": []})

    def take(self, sequence: TokenSequence, scores: Scores) -> bool:
        """Rate the prompt's next token and add it to the sequence; False if the prompt has no further token."""
        if len(sequence.tokens) == len(self._prompt):
            return False
        token = self._prompt[len(sequence.tokens)]
        self._note(described_token(self._vocabulary, self._request, token, scores))
        sequence.tokens.append(token)
        return True

    def _note(self, entry: dict[str, Any]) -> None:
        self.logprobs.append(entry | {"bytes": [*self._shares[len(self.logprobs)]]})


def described_token(vocabulary: Vocabulary, request: TextRequest, token: int, scores: Scores) -> dict[str, Any]:
    """Return the log probability of a token, and the log probabilities of the most probable tokens."""
    logarithms = log_probabilities(scores)
    name = vocabulary.spell if request.echoes else vocabulary.content

    def describe_token(one: int) -> dict[str, Any]:
        text, content = name(one).decode("utf-8", "replace"), vocabulary.content(one)
        return {"token": text, "logprob": float(logarithms[one]), "bytes": [*content]}

    best = most_probable(logarithms, request.logprobs or 0)
    return describe_token(token) | {"top_logprobs": [*map(describe_token, best)]}


def _within(tokens: Sequence[bytes], text: bytes) -> list[bytes]:
    """Return the tokens without what the tokenizer has put around the text, such as ``<s>`` and a blank."""
    at = b"".join(tokens).rfind(text)
    if at < 0:  # the tokenizer has changed the text
        return [*tokens]
    found = []
    for token in tokens:
        found.append(token[max(at, 0) : max(at + len(text), 0)])
        at -= len(token)
    return found
