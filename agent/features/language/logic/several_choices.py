"""Adds up the tokens of several prompts or answers, which llama-server reports for one choice at a time.

A stream has a report at the end of each choice. A whole answer has only that of its first, so the rest is estimated.
"""

from typing import Any

from agent.features.language.logic.token_estimates import estimate_piece, estimate_prompt


def may_have_several(request: dict[str, Any]) -> bool:
    """Whether a request may ask for several answers, or have several prompts."""
    return request.get("n_cmpl", request.get("n")) not in (None, 1) or isinstance(request.get("prompt"), list)


def count_choices(request: dict[str, Any]) -> int:
    """Return how many answers a request asks for, for all of its prompts."""
    each = request.get("n_cmpl", request.get("n"))
    return len(_list_prompts(request)) * (max(each, 1) if isinstance(each, int) else 1)


def _list_prompts(request: dict[str, Any]) -> list[Any]:
    """A list of numbers is one prompt, given as the ids of its tokens."""
    prompt = request.get("prompt")
    if isinstance(prompt, list) and prompt and not any(isinstance(part, int) for part in prompt):
        return prompt
    return [prompt]


class SeveralChoices:
    """The sums of one request. A prompt counts once, however many answers it has."""

    def __init__(self, request: dict[str, Any]) -> None:
        self._prompts = _list_prompts(request)
        self._tokens_max = request.get("max_completion_tokens") or request.get("max_tokens")
        self._reports = 0
        self._prompt_sum = 0
        self._cached_min = 0
        self.answer_tokens = 0

    @property
    def prompt_tokens(self) -> int:
        """Without the cached ones. Each prompt is reported equally often."""
        return self._prompt_sum * len(self._prompts) // self._reports - self.cached_tokens

    @property
    def cached_tokens(self) -> int:
        """What the model knew for every choice."""
        return self._cached_min * len(self._prompts)

    def add_report(self, prompt: int, cached: int, answer: int) -> None:
        """Take the tokens of a choice that has ended."""
        self._cached_min = min(self._cached_min, cached) if self._reports else cached
        self._reports += 1
        self._prompt_sum += prompt + cached
        self.answer_tokens += answer

    def estimate_other_prompts(self) -> int:
        """Return the tokens of all prompts but the first."""
        return estimate_prompt({"prompt": self._prompts[1:]})

    def estimate_answer(self, choice: dict[str, Any], reported: int) -> int:
        """Return the tokens of a choice; ``reported``: those of the first, which shows that the limit was in reach."""
        if choice.get("finish_reason") == "length" and reported == self._tokens_max:
            return reported
        tokens = estimate_piece(choice.get("message") or choice.get("text"))
        if isinstance(self._tokens_max, int) and self._tokens_max > 0:
            tokens = min(tokens, self._tokens_max)
        return max(1, tokens)
