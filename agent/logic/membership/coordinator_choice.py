"""Chooses the coordinator of an application or a model. Sites that see the same members choose alike."""

import hashlib
from collections.abc import Iterable
from functools import partial
from typing import Final

from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId
from agent.wire.membership_records import SiteRecord

COORDINATORS_MAX: Final = 8
"""Few enough that a site keeps its connections to them, and sends many reports in one call."""


class Candidate(Struct, order=True):
    """A site that could coordinate."""

    drawbacks: tuple[bool, ...]
    """The gravest first, such as a metered link."""
    site: SiteId
    is_alive: bool


def list_drawbacks(record: SiteRecord, tier: str) -> tuple[bool, ...]:
    """Return the ``Candidate.drawbacks`` of a site."""
    return record.is_metered, bool(record.closed or record.homes), tier == "edge", tier != "core"


class CoordinatorChoice:
    """Rendezvous hashing among the best candidates, so that the loss of one moves only its applications."""

    def __init__(self, candidates: Iterable[Candidate], *, sees_half: bool) -> None:
        """``sees_half``: at least half of the members are alive.

        Otherwise this site is probably the one that is cut off. It then chooses no substitute, because each small
        part of the fleet would give itself the whole limits.
        """
        ranked = sorted(candidates)
        self._usual = _take_best(ranked)
        self._present = self._usual
        if sees_half:
            alive = [candidate for candidate in self._usual if candidate.is_alive]
            others = (candidate for candidate in ranked if candidate.is_alive)
            self._present = alive or _take_best(list(others)) or self._usual

    def choose(self, application: str) -> SiteId:
        """Return the coordinator."""
        return max(self._present, key=partial(_draw, application)).site

    def choose_usual(self, application: str) -> SiteId:
        """Return the site that coordinates while all are alive."""
        return max(self._usual, key=partial(_draw, application)).site


def _take_best(ranked: list[Candidate]) -> list[Candidate]:
    return [candidate for candidate in ranked[:COORDINATORS_MAX] if candidate.drawbacks == ranked[0].drawbacks]


def _draw(application: str, candidate: Candidate) -> bytes:
    return hashlib.sha256(candidate.site + application.encode()).digest()
