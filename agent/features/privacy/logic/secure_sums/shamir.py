"""Splits seeds into shares, of which fewer than a threshold tell nothing (Shamir 1979)."""

from collections.abc import Sequence
from math import prod
from typing import Final

from agent.foundation.randomness import Entropy

SEED_BYTES: Final = 32
PRIME: Final = 2**256 + 297
"""The smallest prime that is larger than every seed."""
SHARE_BYTES: Final = 33
_DRAWN_BYTES: Final = 48
"""Random bytes drawn for a coefficient. With this many, its remainder is within 2^-128 of uniform."""


def split(seed: bytes, holders: int, threshold: int, entropy: Entropy) -> list[bytes]:
    """Return the share of each place."""
    terms = [int.from_bytes(entropy(_DRAWN_BYTES)) % PRIME for _ in range(threshold - 1)]
    terms.append(int.from_bytes(seed))
    shares = []
    for point in range(1, holders + 1):
        value = 0
        for term in terms:
            value = value * point + term
        shares.append((value % PRIME).to_bytes(SHARE_BYTES))
    return shares


def factors_of(holders: Sequence[int]) -> list[int]:
    """Return Lagrange's factor for the share of each of these places."""
    return [
        prod(other + 1 for other in holders if other != holder)
        * pow(prod(other - holder for other in holders if other != holder), -1, PRIME)
        % PRIME
        for holder in holders
    ]


def combine(factors: Sequence[int], shares: Sequence[bytes]) -> bytes:
    """Return the seed. With a wrong share or too few shares, the result is some other bytes."""
    terms = (factor * int.from_bytes(share) for factor, share in zip(factors, shares, strict=True))
    return (sum(terms) % PRIME).to_bytes(SHARE_BYTES)[-SEED_BYTES:]
