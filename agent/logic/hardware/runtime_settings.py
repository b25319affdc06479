"""Derives from the hardware how this site runs."""

from collections.abc import Mapping, Sequence

from agent.foundation.frozen_struct import Struct
from agent.logic.hardware.baseline_version_comparison import Drift, drift
from agent.logic.hardware.facts import Facts
from agent.logic.hardware.machine_type_profiles import Profile, ThermalSection
from agent.logic.hardware.profile_matching import recognise
from agent.logic.hardware.visible_gpus import visible_gpus
from agent.wire.answers.status import HardwareSummary, VersionDrift

NVIDIA_PROVIDERS = frozenset({"TensorrtExecutionProvider", "CUDAExecutionProvider"})
"""Execution providers that run on what ``gpu.count`` counts."""
PROFILE_CORES = 20
"""The ``capacity`` of a profile with GPUs stands for one GPU and up to this many cores, as a DGX Spark has."""
MIG_SLICES = 7
"""The most parts of one GPU. A part's name does not tell its size."""

VERSIONS = {
    "kernel": "kernel.release",
    "gpu_driver": "gpu.driver",
    "bios": "dmi.bios_version",
    "jetson_linux": "firmware.jetson_linux",
}
"""Facts that sites compare with each other; names are those of baselines."""


class Hardware(Struct):
    """What this machine is and how the agent treats it."""

    profile: str
    """``generic`` if no profile describes the machine."""
    title: str
    why: str
    """What the profile was recognised by."""
    cores: int
    """Cores that this process may use."""
    providers: tuple[str, ...]
    """Execution providers in order of preference; a session tells which it really got."""
    capacity: float
    """Relative strength, in cores of a server CPU, > 0: the weight of this site's record."""
    inference_threads: int
    """Model runs at once."""
    run_threads: int
    """Threads of one run at an idle site. A second thread of the same physical core would gain nothing."""
    gpus: tuple[str, ...]
    """Those that a wanted execution provider may use, named as in ``CUDA_VISIBLE_DEVICES``; empty: models run on the
    CPU."""
    is_training_allowed: bool
    training_threads: int
    thermal: ThermalSection | None
    """Temperatures from which on the site gives up work."""
    machine: str
    """The maker's name of the model; empty if it is not known."""
    versions: Mapping[str, str]
    """Versions found of firmware and drivers, by name."""
    drift: tuple[Drift, ...]
    findings: tuple[str, ...]
    """What an operator should look at, each a sentence."""

    def summary(self) -> HardwareSummary:
        """For ``atoll status``."""
        return HardwareSummary(
            profile=self.profile,
            title=self.title,
            why=self.why,
            providers=list(self.providers),
            cores=self.cores,
            capacity=self.capacity,
            findings=list(self.findings),
            machine=self.machine,
            versions=dict(self.versions),
            drift=[
                VersionDrift(name=drift.name, state=drift.state, found=drift.found, expected=drift.expected)
                for drift in self.drift
            ],
        )


def judge_hardware(
    facts: Facts,
    profiles: Sequence[Profile],
    wanted: str = "auto",
    findings: Sequence[str] = (),
    visible: str | None = None,
) -> Hardware:
    """Recognise the machine and derive how it runs.

    Args:
        facts: about the machine.
        profiles: to choose from.
        wanted: the setting ``hardware.profile``.
        findings: problems seen while the facts were read.
        visible: ``CUDA_VISIBLE_DEVICES``; None: not set.

    Raises:
        ConfigError: the wanted profile does not exist, or two profiles match equally well.
    """
    recognised = recognise(facts, profiles, wanted)
    profile = recognised.profile
    cores = usable_cores(facts)
    drifted = drift(profile, facts)
    deviations = [
        f"{entry.name} is {entry.state}: found {entry.found or 'nothing'}, expected {entry.expected}"
        for entry in drifted
        if entry.state != "ok"
    ]
    gpus = _gpus(facts, profile.inference.providers, visible)
    return Hardware(
        profile=profile.name,
        title=profile.title,
        why=recognised.why,
        cores=cores,
        providers=tuple(
            provider for provider in profile.inference.providers if gpus or provider not in NVIDIA_PROVIDERS
        ),
        capacity=_capacity(profile, cores, gpus),
        inference_threads=profile.inference.threads or max(1, cores - 1),
        run_threads=min(cores, profile.inference.threads or int(facts.number("cpu.cores") or cores)),
        gpus=gpus,
        is_training_allowed=profile.training.allowed,
        training_threads=profile.training.threads or max(1, cores // 2),
        thermal=profile.thermal,
        machine=facts.text("dt.model") or facts.text("dmi.product_name") or "",
        versions={name: found for name, fact in VERSIONS.items() if (found := facts.text(fact))}
        | {deviation.name: deviation.found for deviation in drifted if deviation.found},
        drift=drifted,
        findings=(*findings, *deviations),
    )


def _capacity(profile: Profile, cores: int, gpus: Sequence[str]) -> float:
    if not profile.capacity or NVIDIA_PROVIDERS.isdisjoint(profile.inference.providers):
        return profile.capacity or float(cores)
    cards = sum(1 / MIG_SLICES if gpu.startswith("MIG-") else 1 for gpu in gpus)
    included = min(cores, PROFILE_CORES, profile.capacity)
    return float(max(profile.capacity * cards, included) + max(0, cores - PROFILE_CORES))


def _gpus(facts: Facts, providers: Sequence[str], visible: str | None) -> tuple[str, ...]:
    if NVIDIA_PROVIDERS.isdisjoint(providers):
        return ()
    count = int(facts.number("gpu.count") or 0)
    return visible_gpus(visible, max(1, count))  # an integrated one may not be counted


def usable_cores(facts: Facts) -> int:
    """Cores that this process may use: affinity, cut by the control group's quota; at least 1."""
    cores = facts.number("cpu.usable") or facts.number("cpu.processors") or 1.0
    quota = facts.number("cgroup.cores")
    return max(1, int(min(cores, quota) if quota is not None else cores))
