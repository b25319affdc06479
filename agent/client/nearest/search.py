"""Finds the nearest sites: measure some, ask the best for its list, and repeat while that finds a better one.

Pure: the functions that contact sites are passed in.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum
from math import inf
from typing import Final, NamedTuple

from agent.foundation.errors import AtollError

LISTS_MAX: Final = 6
"""Lists that one search asks for. The next search goes on from where it has ended."""
CONTACTS_MAX: Final = 4
"""Sites of earlier lists that are remembered, because a site that is cut off lists only itself."""
SWITCH_SHARE: Final = 0.8
SWITCH_S: Final = 0.003
"""Another site must take less than this share of the time, and save this much more. Less is jitter."""


class Availability(IntEnum):
    """What a site has said about the model, the best first."""

    MODEL = 0
    FALLBACK = 1
    NONE = 2
    SILENT = 3


class Probe(NamedTuple):
    """One measurement of a site. The lesser of two is the better."""

    availability: Availability
    took_s: float = inf


@dataclass(frozen=True, slots=True)
class Ranking:
    """The result of a search."""

    sites: tuple[str, ...] = ()
    """URLs that may get requests, the best first."""
    contacts: tuple[str, ...] = ()
    """Further URLs, which may only be asked for a list."""


def search(
    seeds: Sequence[str],
    former: Ranking,
    probe: Callable[[Sequence[str]], Mapping[str, Probe]],
    list_sites: Callable[[str], Sequence[str]],
) -> Ranking:
    """Rank the sites of the nearest site's list. Former sites do not stay, since the rules may have changed.

    Raises:
        AtollError: no site has given its list.
    """
    probes = dict(probe([*dict.fromkeys((*former.sites, *former.contacts, *seeds))]))

    def rank(url: str) -> Probe:
        availability, took_s = probes[url]
        return Probe(availability, took_s * SWITCH_SHARE - SWITCH_S if url in former.sites[:1] else took_s)

    sites: list[str] | None = None
    failure: AtollError | None = None
    asked: set[str] = set()
    for _ in range(LISTS_MAX):
        sources = (url for url in (sites[:1] if sites else sorted(probes, key=rank)) if url not in asked)
        source = next(sources, None)
        # If all are silent, one is asked all the same: its error says why.
        if source is None or (asked and probes[source].availability is Availability.SILENT):
            break
        asked.add(source)
        try:
            listed = list_sites(source)
        except AtollError as error:
            failure = failure or error
            continue
        probes.update(probe([url for url in listed if url not in probes]))
        sites = sorted(listed, key=rank)
    if sites is None:
        assert failure is not None, "there is a seed"
        raise failure
    contacts = [url for url in sorted(probes, key=rank) if url not in sites and url not in seeds]
    return Ranking(tuple(sites), tuple(contacts[:CONTACTS_MAX]))
