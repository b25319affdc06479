"""Keeps the keys and values of conversations that have ended, so that their next question is answered sooner.

Whoever continues a conversation sends all of it again. What the model has already computed for the same first tokens
need not be computed again.

Only the same application finds a conversation again: a quick answer would tell others what somebody has asked.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Generic, TypeVar

from agent.features.language.workers.generation.kv_cache_storage import round_up

TOKENS_MIN = 16
"""Shorter prefixes are computed faster than they are looked for."""

Content = TypeVar("Content")


@dataclass(frozen=True, slots=True, eq=False)
class CachedPrefix(Generic[Content]):
    """A conversation."""

    owner: int
    """Number of the application."""
    tokens: Sequence[int]
    content: Content
    """Its keys and values."""


class PrefixCache(Generic[Content]):
    """The conversations used last."""

    def __init__(self, tokens_max: int, step: int = 1) -> None:
        """``tokens_max``: of all conversations together, each of which takes the next multiple of ``step``."""
        self._tokens_max, self._step = tokens_max, step
        self._kept: list[CachedPrefix[Content]] = []
        """The one used last is at the end."""

    @property
    def tokens(self) -> int:
        """Number of tokens for which memory is taken."""
        return sum(round_up(len(prefix.tokens), self._step) for prefix in self._kept)

    def limit(self, tokens_max: int) -> None:
        """Forget the least recently used conversations while all together have more tokens than the limit."""
        self._tokens_max = tokens_max
        self._forget_down_to(tokens_max)

    def __contains__(self, content: Content) -> bool:
        """Whether it is the content of a conversation that is still kept."""
        return any(prefix.content is content for prefix in self._kept)

    def find(self, owner: int, tokens: Sequence[int]) -> tuple[int, Content | None]:
        """Return how many first tokens are known, and what is kept of them."""
        lengths = [common_length(prefix.tokens, tokens) if prefix.owner == owner else 0 for prefix in self._kept]
        most = max(lengths, default=0)
        if most < TOKENS_MIN:
            return 0, None
        found = self._kept.pop(lengths.index(most))
        self._kept.append(found)
        return most, found.content

    def keep(self, owner: int, tokens: Sequence[int], read: Callable[[], Content]) -> None:
        """Keep what ``read`` returns, in the place of the beginnings of the same conversation."""
        needed = round_up(len(tokens), self._step)
        if len(tokens) < TOKENS_MIN or needed > self._tokens_max:
            return
        own = [prefix for prefix in self._kept if prefix.owner == owner]
        if any(common_length(prefix.tokens, tokens) == len(tokens) for prefix in own):
            return
        begun = [prefix for prefix in own if common_length(prefix.tokens, tokens) == len(prefix.tokens)]
        self._kept = [prefix for prefix in self._kept if prefix not in begun]
        self._forget_down_to(self._tokens_max - needed)
        self._kept.append(CachedPrefix(owner, tokens, read()))

    def _forget_down_to(self, tokens: int) -> None:
        while self.tokens > tokens:
            del self._kept[0]


def common_length(one: Sequence[object], other: Sequence[object]) -> int:
    """Return how many first tokens, or letters, are the same."""
    pairs = enumerate(zip(one, other, strict=False))
    return next((index for index, (a, b) in pairs if a != b), min(len(one), len(other)))
