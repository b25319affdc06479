"""Hardware profiles: what a kind of machine is recognised by, and how the agent treats it.

Each is one TOML file, which ``agent.drivers.hardware.profile_files`` reads.
"""

import re
from collections.abc import Iterator, Mapping
from dataclasses import field
from types import MappingProxyType
from typing import Annotated

from agent.foundation.frozen_struct import Struct
from agent.foundation.toml_reading import Between, Each, Keys, LengthLimit, Matches, Problem, read_toml
from agent.foundation.valid_name_patterns import NAME

GENERIC = "generic"
"""The profile of a machine that no other describes."""

SCHEMA = 1

_PROVIDER = Matches(
    re.compile(r"[A-Za-z]{1,40}ExecutionProvider"),
    "it must be an execution provider of ONNX Runtime, for example 'CUDAExecutionProvider'",
)
_NAME = Matches(NAME, "it must be lower-case letters, digits, '.', '_', '-'")
_PCI_ID = Matches(re.compile(r"[0-9a-f]{4}:[0-9a-f]{4}"), "it must be like '10de:27b8'")
Texts = Annotated[tuple[str, ...], LengthLimit(64)]
Celsius = Annotated[float, Between(-40.0, 200.0)]


class MatchSection(Struct):
    """``[match]``: all given conditions must hold. One element of a list is enough, except for ``cpu_flags``.

    Texts are shell patterns (``*``, ``?``), compared without case.
    """

    dt_compatible: Texts = ()
    dmi_sys_vendor: Texts = ()
    dmi_product_name: Texts = ()
    dmi_board_name: Texts = ()
    cpu_architecture: Texts = ()
    cpu_model: Texts = ()
    cpu_flags: Texts = ()
    pci_ids: Annotated[tuple[str, ...], LengthLimit(64), Each(_PCI_ID)] = ()
    gpu_names: Texts = ()
    gpus_min: Annotated[int, Between(0, 64)] = 0
    has_no_gpu: bool = False
    """No NVIDIA GPU with a working driver is present."""
    memory_min_gib: Annotated[float, Between(0.0, 1e6)] = 0.0
    memory_max_gib: Annotated[float, Between(0.0, 1e6)] = 0.0
    is_manual: bool = False
    """No machine matches: only the setting ``hardware.profile`` selects the profile."""


class InferenceSection(Struct):
    """``[inference]``: what to run models with."""

    providers: Annotated[tuple[str, ...], LengthLimit(8), Each(_PROVIDER)] = ("CPUExecutionProvider",)
    """In order of preference; a session tells which it really got."""
    intra_op_threads: Annotated[int, Between(0, 512)] = 0
    """Checked, but not used."""
    threads: Annotated[int, Between(0, 512)] = 0
    """Runs at once, and threads of one run at an idle site. 0: one run less than the usable cores, at least one."""


class TrainingProfile(Struct):
    """``[training]``: whether and how this machine trains."""

    allowed: bool = True
    threads: Annotated[int, Between(0, 512)] = 0
    """0 = half of the usable cores, at least one: serving goes on beside it."""


class ThermalSection(Struct):
    """``[thermal]``: temperatures from which on the site gives up work (``agent.logic.hardware.load_shedding``)."""

    zones: Texts
    """Types of thermal zones and names of sensor drivers (patterns); the hottest counts."""
    warn_c: Celsius
    """The site takes no more requests from other sites."""
    throttle_c: Celsius
    """It does not train either."""
    stop_c: Celsius
    """It takes no requests at all."""
    hysteresis_c: Annotated[float, Between(0.5, 50.0)] = 5.0
    """Each step ends this many degrees below its limit."""
    is_relative: bool = False
    """Whether the limits count from the temperature at which each part slows itself down.

    The part's driver tells that temperature: -5 is five degrees below.
    """


class BaselineSection(Struct):
    """``[baseline.<name>]``: the version of a piece of firmware or software that is expected."""

    fact: str
    """The fact that holds the version: ``dmi.bios_version``, ``gpu.driver``, ``kernel.release``."""
    min: str = ""
    blocked: Texts = ()
    """Versions known to be bad (patterns)."""


class Profile(Struct):
    """One kind of machine."""

    schema: Annotated[int, Between(SCHEMA, SCHEMA)]
    name: Annotated[str, _NAME]
    title: str
    capacity: Annotated[float, Between(0.0, 1e6)] = 0.0
    """Relative strength, in cores of a server CPU; 0 = the usable cores. With NVIDIA's providers: for each GPU."""
    match: MatchSection = field(default_factory=MatchSection)
    inference: InferenceSection = field(default_factory=InferenceSection)
    training: TrainingProfile = field(default_factory=TrainingProfile)
    thermal: ThermalSection | None = None
    baseline: Annotated[Mapping[str, BaselineSection], LengthLimit(32), Keys(_NAME)] = field(
        default_factory=lambda: MappingProxyType({})
    )


def parse_profile(text: str, source: str) -> Profile:
    """One profile from its text.

    Raises:
        ConfigError: with every problem and its line.
    """
    return read_toml(Profile, text, source, _problems_together)


def _problems_together(profile: Profile) -> Iterator[Problem]:
    thermal, match = profile.thermal, profile.match
    if thermal is not None and not thermal.warn_c < thermal.throttle_c < thermal.stop_c:
        yield Problem(("thermal",), "thermal: warn_c < throttle_c < stop_c must hold")
    if not profile.inference.providers:
        yield Problem(("inference", "providers"), "inference.providers is empty; name at least one")
    if match.memory_max_gib and match.memory_max_gib < match.memory_min_gib:
        yield Problem(("match",), "match.memory_max_gib is below match.memory_min_gib")
    if profile.name != GENERIC and match == MatchSection():
        yield Problem(
            ("match",),
            "match is empty; only 'generic' may match every machine. Add a table [match] with what `atoll hw`"
            ' shows, such as cpu_architecture = ["x86_64"]',
        )
