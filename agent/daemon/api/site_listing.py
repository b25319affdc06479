"""Filters and sums up rows of sites, for ``atoll members`` and the web UI."""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TypeVar

from agent.foundation.frozen_struct import Struct
from agent.wire.answers.members import MemberBrief, RegionSums
from agent.wire.answers.waves import ShortenedWaves, Waves, WaveSite

LISTED_MAX = 200
"""Sites that the web UI shows at a time, and asks for their reports; a browser draws them within a few frames."""
STATUSES = ("alive", "draining", "suspect", "dead", "left")
Row = TypeVar("Row", bound=MemberBrief)


class SiteFilter(Struct):
    """Which sites to list; an empty value allows all."""

    region: str = ""
    status: str = ""
    find: str = ""
    """Part of the name, region, jurisdiction or address."""

    @classmethod
    def of_query(cls, query: Mapping[str, str]) -> "SiteFilter":
        """The filter in the query of a request."""
        return cls(*(query.get(key, "") for key in ("region", "status", "find")))

    def apply(self, rows: Sequence[Row]) -> Sequence[Row]:
        """The rows that match."""
        if self.region:
            rows = [row for row in rows if row.region == self.region]
        if self.status:
            rows = [row for row in rows if row.status == self.status]
        if text := self.find.lower():
            rows = [
                row for row in rows if text in f"{row.name}\n{row.region}\n{row.jurisdiction}\n{row.endpoint}".lower()
            ]
        return rows


def by_region(rows: Iterable[Row], state_of: Callable[[Row], str]) -> list[RegionSums]:
    """Sums for each region, by name."""
    regions: dict[str, list[Row]] = {}
    for row in rows:
        regions.setdefault(row.region, []).append(row)
    return [
        RegionSums(
            region=region,
            sites=len(sites),
            states=Counter(map(state_of, sites)),
            jurisdictions=[
                jurisdiction for jurisdiction, _ in Counter([row.jurisdiction for row in sites]).most_common()
            ],
        )
        for region, sites in sorted(regions.items())
    ]


def in_short(waves: Sequence[Sequence[WaveSite]]) -> list[Counter[str]]:
    """The number of sites in each stage, for each wave of a rollout or an upgrade."""
    return [Counter([site.stage for site in wave]) for wave in waves]


def by_attention(rollout: Waves) -> list[str]:
    """The names of a rollout's sites: failed ones first, then late ones and those on trial."""
    late, order = set(rollout.late), {"failed": 0, "alone": 0, "refuses": 1, "trying": 2}
    sites = [site for wave in rollout.waves for site in wave]
    sites.sort(key=lambda site: 1 if site.name in late else order.get(site.stage, 3))
    return [site.name for site in sites]


def shortened(rollout: Waves, names: Iterable[str]) -> ShortenedWaves:
    """Return a copy with only the named sites. It keeps the rollout's other keys."""
    kept = set(names)
    short = ShortenedWaves.merge(rollout)
    short.counts = in_short(rollout.waves)
    short.late_count = len(rollout.late)
    short.late = [name for name in rollout.late if name in kept]
    short.waves = [[site for site in wave if site.name in kept] for wave in rollout.waves]
    return short
