"""Compares the versions of firmware and drivers of all sites, with their profiles' baselines and with each other.

Only machines of one model are compared with each other. What other sites report may be missing or wrong.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from agent.logic.hardware.machine_type_profiles import GENERIC

UNPROFILED: Final = "unprofiled"
"""Shown for machines that no profile describes."""
VERSIONS_MAX: Final = 40
"""As many as a profile may have in its baseline, and those that every site reports."""
TEXT_CHARS_MAX: Final = 300


@dataclass(frozen=True, slots=True)
class SiteHardware:
    """What one site reports of its machine."""

    site: str
    machine: str
    """The maker's name of the model; empty if it is not known."""
    profile: str
    versions: Mapping[str, str]
    """Versions found, by name, such as ``kernel`` and ``gpu_driver``."""
    deviations: tuple[str, ...]
    """What is not as the profile's baseline says."""


def read_report(site: str, hardware: object) -> SiteHardware:
    """Read the part ``hardware`` of a site's report; sites of older versions report only their profile."""
    reported = hardware if isinstance(hardware, dict) else {}
    profile = _text(reported.get("profile", ""))
    versions, drift = reported.get("versions"), reported.get("drift")
    return SiteHardware(
        site,
        _text(reported.get("machine", "")),
        UNPROFILED if profile == GENERIC else profile,
        {_text(name): _text(found) for name, found in [*versions.items()][:VERSIONS_MAX] if found}
        if isinstance(versions, dict)
        else {},
        tuple(_deviations(drift[:VERSIONS_MAX])) if isinstance(drift, list) else (),
    )


def differences(sites: Sequence[SiteHardware]) -> dict[str, list[str]]:
    """For each site, what deviates from the baseline, or from most machines of the same model."""
    usual: dict[tuple[str, str], Counter[str]] = {}
    for site in sites:
        for name, found in site.versions.items():
            usual.setdefault((site.machine, name), Counter())[found] += 1
    return {site.site: [*site.deviations, *_unlike_others(site, usual)] for site in sites}


def _unlike_others(one: SiteHardware, usual: Mapping[tuple[str, str], Counter[str]]) -> Iterable[str]:
    if not one.machine:
        return
    for name, found in one.versions.items():
        counts = usual[one.machine, name]
        most, count = counts.most_common(1)[0]
        if count > counts[found]:
            yield f"{name} is {found}; {count} of {counts.total()} such machines have {most}"


def _deviations(drift: Sequence[Any]) -> Iterable[str]:
    for entry in drift:
        if isinstance(entry, dict) and entry.get("state") in ("older", "blocked"):
            name, state, found, expected = (_text(entry.get(key, "")) for key in ("name", "state", "found", "expected"))
            yield f"{name} {found} is {state}; expected is {expected}"


def _text(value: object) -> str:
    return str(value)[:TEXT_CHARS_MAX]
