"""Which profile describes this machine.

All criteria of a profile must hold, and the most specific profile wins: a board's name weighs more than a GPU, a GPU
more than a vendor, and a vendor more than an amount of memory. Of two profiles with equal weight the one for the
stronger machine wins, as a server may have GPUs of two kinds. If their ``capacity`` is also equal, the error names
both.
"""

from collections.abc import Sequence
from fnmatch import fnmatchcase

from agent.foundation.errors import ConfigError
from agent.foundation.frozen_struct import Struct
from agent.logic.hardware.facts import Facts
from agent.logic.hardware.machine_type_profiles import GENERIC, MatchSection, Profile

GIB = float(1 << 30)

_PATTERNS = (  # (key of [match], fact, weight)
    ("dt_compatible", "dt.compatible", 1000),
    ("dmi_product_name", "dmi.product_name", 500),
    ("dmi_board_name", "dmi.board_name", 500),
    ("gpu_names", "gpu.names", 200),
    ("pci_ids", "pci.ids", 200),
    ("cpu_model", "cpu.model", 100),
    ("dmi_sys_vendor", "dmi.sys_vendor", 50),
    ("cpu_architecture", "cpu.architecture", 5),
)
_GPUS_WEIGHT = 20
_FLAGS_WEIGHT = 10
_MEMORY_WEIGHT = 1


class Criterion(Struct):
    """One condition of a profile, and whether this machine meets it."""

    text: str
    """For a person: ``gpu_names "NVIDIA L4"``."""
    weight: int
    holds: bool


class Recognition(Struct):
    """The profile that describes this machine, and why."""

    profile: Profile
    why: str


def recognise(facts: Facts, profiles: Sequence[Profile], wanted: str = "auto") -> Recognition:
    """The profile for these facts; ``wanted`` names one, or is ``auto``.

    Raises:
        ConfigError: no profile is named ``wanted``, or two match equally well.
    """
    by_name = {profile.name: profile for profile in profiles}
    if wanted != "auto":
        if wanted not in by_name:
            raise ConfigError(
                f"there is no hardware profile {wanted!r}",
                why=f"known: {', '.join(sorted(by_name))}",
                mend="change hardware.profile or add the profile to hardware.profiles_dir",
            )
        return Recognition(by_name[wanted], "hardware.profile names it")
    matching: list[tuple[tuple[int, float], Profile, str]] = []
    for profile in profiles:
        criteria = _criteria(profile.match, facts)
        if not profile.match.is_manual and all(criterion.holds for criterion in criteria):
            why = ", ".join(criterion.text for criterion in criteria)
            weight = sum(criterion.weight for criterion in criteria)
            matching.append(((weight, profile.capacity), profile, why))
    if not matching:
        # Not even the file of the generic profile is there.
        return Recognition(Profile(schema=1, name=GENERIC, title="Any machine"), "no profile matches")
    best = max(weight for weight, _, _ in matching)
    winners = [(profile, why) for weight, profile, why in matching if weight == best]
    if len(winners) > 1:
        both = " and ".join(f"{profile.name} ({why})" for profile, why in winners)
        raise ConfigError(
            "several hardware profiles describe this machine equally well",
            why=both,
            mend="set hardware.profile to the right one, or give one of them a further condition",
        )
    profile, why = winners[0]
    return Recognition(profile, why or "no other profile matches")


def _criteria(match: MatchSection, facts: Facts) -> list[Criterion]:
    """Evaluate every condition of ``match``, the most specific first."""
    criteria: list[Criterion] = []
    for key, fact, weight in _PATTERNS:
        patterns: tuple[str, ...] = getattr(match, key)
        if patterns:
            hit = _first_match(patterns, facts.texts(fact))
            text = f"{key} {hit!r}" if hit else f"{key} {' or '.join(map(repr, patterns))}"
            criteria.append(Criterion(text, weight, hit is not None))
    if match.gpus_min:
        count = facts.number("gpu.count") or 0
        text = f"gpus_min {match.gpus_min} (there are {count:g})"
        criteria.append(Criterion(text, _GPUS_WEIGHT, count >= match.gpus_min))
    if match.has_no_gpu:
        criteria.append(Criterion("has_no_gpu", _MEMORY_WEIGHT, not facts.number("gpu.count")))
    if match.cpu_flags:
        holds = set(match.cpu_flags) <= set(facts.texts("cpu.flags"))
        criteria.append(Criterion(f"cpu_flags {' '.join(match.cpu_flags)}", _FLAGS_WEIGHT, holds))
    memory_gib = (facts.number("memory.bytes") or 0.0) / GIB
    if match.memory_min_gib:
        text = f"memory_min_gib {match.memory_min_gib:g} (it is {memory_gib:.1f})"
        criteria.append(Criterion(text, _MEMORY_WEIGHT, memory_gib >= match.memory_min_gib))
    if match.memory_max_gib:
        text = f"memory_max_gib {match.memory_max_gib:g} (it is {memory_gib:.1f})"
        criteria.append(Criterion(text, _MEMORY_WEIGHT, 0 < memory_gib <= match.memory_max_gib))
    return criteria


def _first_match(patterns: tuple[str, ...], values: tuple[str, ...]) -> str | None:
    """The first value that one of the patterns matches, without case."""
    for value in values:
        if any(fnmatchcase(value.lower(), pattern.lower()) for pattern in patterns):
            return value
    return None
