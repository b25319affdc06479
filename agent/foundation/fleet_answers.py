"""The result of asking many sites: each site that was meant has an answer, or a reason why it has none."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Generic, TypeVar

from agent.foundation.errors import AtollError, Refused, TooOld, Withheld
from agent.foundation.json_object import JsonObject

T = TypeVar("T")
NOT_ASKED = "one request asks a limited number of sites, for a limited time"


class Unanswered(JsonObject):
    """Sites that have given no answer for the same reason."""

    reason: str
    """``silent``, ``too_old``, ``withheld``, ``declined`` or ``not_asked``."""
    why: str
    sites: list[str]


class SiteLine(JsonObject):
    """A line of ``POST /1/questions/{question}``: a site's answer, or else its error with the HTTP status."""

    site: str
    answer: Any = None
    error: Mapping[str, str] | None = None
    status: int = 0


@dataclass
class FleetAnswers(Generic[T]):
    """Each site is in exactly one of the fields."""

    answers: dict[str, T] = field(default_factory=dict)
    failures: dict[str, AtollError] = field(default_factory=dict)
    not_asked: list[str] = field(default_factory=list)

    def add(self, site: str, outcome: T | AtollError) -> None:
        """Note a site's answer, or why it has given none."""
        if isinstance(outcome, AtollError):
            self.failures[site] = outcome
        else:
            self.answers[site] = outcome

    def select(self, sites: list[str]) -> "FleetAnswers[T]":
        """Return the result for these sites. Those of which nothing is known here were not asked."""
        selected = FleetAnswers[T]()
        for site in dict.fromkeys(sites):
            if site in self.answers:
                selected.answers[site] = self.answers[site]
            elif site in self.failures:
                selected.failures[site] = self.failures[site]
            else:
                selected.not_asked.append(site)
        return selected

    def list_unanswered(self) -> list[Unanswered]:
        """Name every site without an answer. Whatever shows the answers has this as its key ``unanswered``."""
        groups: dict[tuple[str, str], list[str]] = {}
        for site, error in sorted(self.failures.items()):
            groups.setdefault((_classify(error), error.why or error.what), []).append(site)
        if self.not_asked:
            groups["not_asked", NOT_ASKED] = sorted(self.not_asked)
        return [Unanswered(reason=reason, why=why, sites=sites) for (reason, why), sites in groups.items()]

    def describe_failures(self) -> dict[str, str]:
        """Return the whole error of each site that has failed to answer."""
        return {site: str(error) for site, error in self.failures.items()}


def merge_unanswered(parts: Iterable[Iterable[Unanswered]]) -> list[Unanswered]:
    """Return ``unanswered`` for a whole report, from that key of its parts."""
    groups: dict[tuple[str, str], set[str]] = {}
    for part in parts:
        for group in part:
            groups.setdefault((group.reason, group.why), set()).update(group.sites)
    return [Unanswered(reason=reason, why=why, sites=sorted(sites)) for (reason, why), sites in groups.items()]


def _classify(error: AtollError) -> str:
    match error:
        case TooOld():
            return "too_old"
        case Withheld():
            return "withheld"
        case Refused():
            return "declined"
        case _:
            return "silent"
