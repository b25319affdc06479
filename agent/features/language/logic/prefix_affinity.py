"""Remembers which sites have read the beginning of a prompt before (prefix affinity).

Whoever continues a conversation sends all of it again. The site that has answered before keeps what it has computed
(``agent.features.language.workers.generation.prefix_cache``), so it begins the next answer sooner than others.
Predicted run times take that into account.

The beginnings of prompts are known by keyed digests, which never leave the process. Each digest covers a quarter more
of the prompt than the previous digest, so a few dozen are enough for the longest prompt, and most of a common beginning
is found. Only the same application finds its conversations again, as in the sites' own memory.
"""

from collections.abc import Iterator, Sequence
from hashlib import blake2b
from typing import Final

from agent.foundation.ids import SiteId
from agent.logic.routing.text_length import PromptPrefix

FIRST_BYTES: Final = 128
"""Shorter beginnings are read faster than a packet reaches another site."""
LAST_BYTES: Final = 8 << 20
DIGEST_BYTES: Final = 16
BEGINNINGS_MAX: Final = 1 << 15
"""Some thousand conversations, more than a site keeps; 6 MB."""
SITES_MAX: Final = 4
"""Sites remembered for each beginning: many conversations may have the same instructions."""


def _sizes() -> Iterator[int]:
    size = FIRST_BYTES
    while size <= LAST_BYTES:
        yield size
        size += size // 4


SIZES: Final = tuple(_sizes())


class PrefixAffinity:
    """The beginnings of the last prompts, and who has read them."""

    def __init__(self, secret: bytes) -> None:
        """``secret``: random key of the digests."""
        self._secret = secret
        self._sites: dict[bytes, tuple[SiteId, ...]] = {}
        """By digest; the one used last is at the end."""

    def beginnings(self, application: str, model: bytes, prompt: bytes) -> list[PromptPrefix]:
        """Return the beginnings of a prompt, the shortest first."""
        found = []
        digest = blake2b(model + application.encode(), digest_size=DIGEST_BYTES, key=self._secret)
        former = 0
        for size in SIZES:
            if size > len(prompt):
                break
            digest.update(prompt[former:size])
            found.append(PromptPrefix(size, digest.digest()))
            former = size
        return found

    def find(self, beginnings: Sequence[PromptPrefix]) -> dict[SiteId, int]:
        """Return how many of the first bytes each site has read before."""
        found: dict[SiteId, int] = {}
        for size, digest in beginnings:
            for site in self._sites.get(digest, ()):
                found[site] = size
        return found

    def add(self, beginnings: Sequence[PromptPrefix], site: SiteId) -> None:
        """Record that a site has read a prompt."""
        for _, digest in beginnings:
            others = [other for other in self._sites.pop(digest, ()) if other != site]
            self._sites[digest] = (site, *others[: SITES_MAX - 1])
        while len(self._sites) > BEGINNINGS_MAX:
            del self._sites[next(iter(self._sites))]
