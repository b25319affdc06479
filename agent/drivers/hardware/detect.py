"""Detects this machine's hardware and its profile."""

import os
import platform
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

import psutil

from agent.drivers.hardware.nvml import read_nvml
from agent.drivers.hardware.profile_files import load_profiles, shipped_dir
from agent.drivers.hardware.sysfs_facts import has_nvidia, read_facts
from agent.logic.hardware.facts import Fact, Facts
from agent.logic.hardware.runtime_settings import Hardware, judge_hardware


def detect_hardware(profile: str = "auto", profiles_dir: Path | None = None, *, root: Path = Path("/")) -> Hardware:
    """Read the hardware and match it with the built-in and the operator's profiles.

    Blocks as ``read_machine`` does: call it before the loop runs or in a thread.

    Args:
        profile: the setting ``hardware.profile``.
        profiles_dir: the setting ``hardware.profiles_dir``.
        root: see ``read_machine``.

    Raises:
        ConfigError: a profile is invalid or missing, or two match equally well.
    """
    facts, findings = read_machine(root)
    return judge_facts(facts, findings, profile, profiles_dir)


def judge_facts(facts: Facts, findings: Sequence[str], profile: str, profiles_dir: Path | None) -> Hardware:
    """Match what ``read_machine`` returned; arguments and errors as in ``detect_hardware``."""
    profiles = load_profiles([shipped_dir(), *([profiles_dir] if profiles_dir else [])])
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    return judge_hardware(facts, profiles, profile, findings, visible)


def read_machine(root: Path = Path("/")) -> tuple[Facts, list[str]]:
    """Return what is known of the machine, and what went wrong while it was read.

    Blocks for about 20 ms, and up to ``agent.drivers.hardware.nvml.TIMEOUT_S`` with an NVIDIA device.

    Args:
        root: of the file system; tests pass a recorded tree, and psutil and NVML are not used then.
    """
    read: list[Fact] = list(read_facts(root))
    findings: list[str] = []
    if root == Path("/"):
        read += read_psutil()
        facts = Facts.of(read)
        hint = has_nvidia(root, facts.texts("pci.ids"), facts.texts("dt.compatible"))
        if hint is not None:
            answer = read_nvml()
            read += answer.facts()
            if answer.problem:
                findings.append(f"an NVIDIA device is there ({hint}), but {answer.problem}")
    return Facts.of(read), findings


def read_psutil() -> Iterator[Fact]:
    """Yield cores and memory; unknown values are left out."""
    for name, ask in (
        ("cpu.architecture", platform.machine),
        ("kernel.release", platform.release),
        ("cpu.usable", lambda: len(psutil.Process().cpu_affinity())),
        ("cpu.cores", lambda: psutil.cpu_count(logical=False)),
        ("memory.bytes", lambda: psutil.virtual_memory().total),
    ):
        # psutil parses files that unusual kernels and containers truncate.
        with suppress(OSError, ValueError, LookupError, AttributeError, RuntimeError, psutil.Error):
            if value := ask():
                yield Fact(name, value)
