"""Decides which sites keep a copy of a shared dataset in place of its dead holders.

Only an admin can change a dataset's holders, so *stand-ins* choose themselves. The same few candidates ask each other
what they have, and all apply the same order. Sites that disagree for a while make a copy too many, never one too few.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from agent.foundation.ids import SiteId

ABSENCE_S: Final = 86_400.0
"""A site that is off for a night or a repair is not worth a copy of terabytes."""


@dataclass(frozen=True, slots=True)
class Candidate:
    """What a site that has answered has of the dataset."""

    site: SiteId
    is_keeping: bool
    is_complete: bool
    has_room: bool


def note_absences(before: Mapping[SiteId, float], absent: Iterable[SiteId], now: float) -> dict[SiteId, float]:
    """Return since when each site has been absent. A time in the future is from a wrong clock."""
    return {site: min(before.get(site, now), now) for site in absent}


def list_dead(absent_since: Mapping[SiteId, float], now: float) -> set[SiteId]:
    """Return the sites that are to be replaced."""
    return {site for site, since in absent_since.items() if now - since >= ABSENCE_S}


def choose_stand_ins(vacancies: int, candidates: Sequence[Candidate], resting: Collection[SiteId]) -> list[SiteId]:
    """Return the stand-ins. Complete copies come first, so that none is given up for one that may never be complete.

    Args:
        vacancies: the number of dead holders.
        candidates: the best first.
        resting: stand-ins that do not answer, but are not dead yet.
    """
    able = (candidate for candidate in candidates if candidate.is_keeping or candidate.has_room)
    ranked = sorted(
        able, key=lambda candidate: (not (candidate.is_keeping and candidate.is_complete), not candidate.is_keeping)
    )
    keeping = [candidate.site for candidate in ranked if candidate.is_keeping]
    others = [candidate.site for candidate in ranked if not candidate.is_keeping]
    return [*keeping, *resting, *others][:vacancies]
