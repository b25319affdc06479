"""Checks jurisdictions that an operator types.

Valid are country codes (ISO 3166-1) and zones from the trust log: its jurisdictions, groups and
their members. No residency label would ever match anything else. Sites admitted before this check
keep what their certificates say, and ``wire.residency_matching`` treats ``de`` as ``DE``.
"""

from collections.abc import Collection, Iterable
from difflib import get_close_matches

from agent.foundation.countries import countries, folded, is_country, meant, named
from agent.foundation.errors import UsageError
from agent.wire.residency_matching import Group


def zones_of(vocabulary: Iterable[str], groups: Iterable[Group]) -> tuple[str, ...]:
    """All jurisdictions and groups in the trust log."""
    names = [*vocabulary]
    for group in groups:
        names += [group.name, *group.members]
    return tuple(dict.fromkeys(names))


def parse_jurisdiction(text: str, zones: Collection[str] = ()) -> str:
    """The jurisdiction as the trust log or ISO 3166-1 spells it.

    Raises:
        UsageError: neither a country code nor one of the ``zones``; suggests the nearest.
    """
    if text in zones:
        return text
    for zone in zones:
        if zone.casefold() == text.casefold():
            return zone
    code = text.upper()
    if is_country(code):
        return code
    raise _unknown(text, zones)


def check_labels(labels: Iterable[str], zones: Collection[str] = ()) -> None:
    """Refuse labels that name a country by anything but its code, because they would match no site.

    Other names pass: the zone may be defined later, and sites of earlier versions may have any.

    Raises:
        UsageError: names the first one and its code.
    """
    for label in labels:
        if label not in zones and not is_country(folded(label)) and named(label):
            raise _unknown(label, zones)


def _unknown(text: str, zones: Collection[str]) -> UsageError:
    nearest = meant(text)
    if nearest:
        mend = f"write {nearest} ({countries()[nearest][1]})"
    elif close := get_close_matches(text, zones, 1):
        mend = f"write {close[0]}"
    else:
        mend = "use the country's code; `atoll trust` lists this cluster's zones, `atoll trust group` defines one"
    return UsageError(
        f"{text[:80]!r} is not a jurisdiction",
        why="it is neither a country's two-letter code (ISO 3166-1, such as DE) nor a zone of this cluster",
        mend=mend,
    )
