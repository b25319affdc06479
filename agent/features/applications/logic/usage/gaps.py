"""Knows until when sites have run a release that keeps no usage, also when they are gone.

An upgraded site writes its own gap. One that leaves without an upgrade cannot, so every site that has seen it does.
"""

import hashlib
from collections.abc import Container, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Final

from agent.features.applications.logic.usage.query import KEPT_DAYS, UsageQuery
from agent.foundation.ids import SiteId
from agent.wire.membership_records import Counter, Name, Site
from agent.wire.usage_records import LEDGER_ID_BYTES, LEDGER_S, Gap, Ledger, LedgerHead, LedgerPart, UnixTime

REMEMBERED_S: Final = (KEPT_DAYS + 2) * 86_400
"""No report begins earlier, in any time zone."""


@dataclass(frozen=True, slots=True)
class OlderSite:
    """A member that was seen with a release that keeps no usage."""

    site: Site
    name: Name
    boot_epoch: Counter
    upgraded_at: UnixTime = 0
    """When it was first seen with a later release; 0 until then."""


def make_gap(site: SiteId, name: str, gap: Gap) -> LedgerPart:
    """Return a gap for the store. All its writers choose the same id, so a site that gets copies keeps only one."""
    ledger_id = hashlib.sha256(site + gap.boot_epoch.to_bytes(8)).digest()[:LEDGER_ID_BYTES]
    ledger = Ledger(ledger_id, site, name, gap.until // LEDGER_S * LEDGER_S, gap=gap)
    return LedgerPart(LedgerHead(ledger, 1, gap.until), after=0)


def follow_older_sites(
    known: Iterable[OlderSite], seen: Iterable[OlderSite], newer: Container[SiteId], gone: Container[bytes], now: int
) -> tuple[tuple[OlderSite, ...], list[LedgerPart]]:
    """Return the sites to remember, and the gaps of those that are gone.

    ``seen`` are the members that keep no usage now, and ``newer`` those that do.
    """
    remembered = []
    gaps = []
    for older in {older.site: older for older in (*known, *seen)}.values():
        if older.site in gone:
            gaps.append(make_gap(older.site, older.name, Gap(older.upgraded_at or now, older.boot_epoch)))
        elif older.site in newer and not older.upgraded_at:
            remembered.append(replace(older, upgraded_at=now))
        elif not older.upgraded_at or now - older.upgraded_at < REMEMBERED_S:
            remembered.append(older)
    return tuple(remembered), gaps


def describe_gaps(
    ledgers: Iterable[Ledger], query: UsageQuery, names: Mapping[SiteId, str]
) -> Iterator[tuple[str, str]]:
    """Yield the name of each site that has kept no usage on some of the query's days, with the report's note.

    A writer that was away has an outdated record, and learns late of the site's end. So the gap of the latest start
    counts, and among those the one that ends first.
    """
    gaps = [(ledger.gap.boot_epoch, ledger.gap.until, ledger) for ledger in ledgers if ledger.gap is not None]
    gaps.sort(key=lambda gap: (gap[0], -gap[1]))
    for until, ledger in {ledger.site: (until, ledger) for _, until, ledger in gaps}.values():
        if query.overlaps(ledger):
            end = datetime.fromtimestamp(until, query.zone)
            note = f"until {end:%Y-%m-%d %H:%M}, it ran a release that keeps no usage; begin with a later day"
            yield names.get(ledger.site, ledger.site_name), note
