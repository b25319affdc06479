"""Chooses the test files with which CI fills its remaining time."""

import hashlib
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from pathlib import PurePath

from tests.runner.tiers import RecordedFile, area_of, split_by_kind

AREAS = {
    "general": {"demo", "docs", "examples"},
    "health": {"alerts", "config", "doctor", "hardware", "health", "history", "page", "telemetry", "web_ui"},
    "jobs": {
        "aggregation",
        "bundles",
        "data",
        "election",
        "federation",
        "jobs",
        "launcher",
        "privacy",
        "privacy_filter",
        "training",
        "trees",
    },
    "language": {"language", "model_servers"},
    "learning": {"erasure", "learning"},
    "mesh": {"cluster", "membership", "mesh", "network", "wire"},
    "models": {
        "accuracy",
        "catalog",
        "convert",
        "demand",
        "models",
        "onnx",
        "pipelines",
        "python_models",
        "tables",
        "torch_pipelines",
    },
    "platforms": {"firmware_profiles", "packaging", "sandbox", "systemd"},
    "requests": {"applications", "client", "gateway", "routing", "runtime", "serving"},
    "simulation": {
        "catalog",
        "demand",
        "election",
        "federation",
        "membership",
        "privacy",
        "routing",
        "simulation",
        "site",
    },
    "storage": {"blobs", "database", "distribution", "storage"},
    "streams": {"streams"},
    "tidy": {"answers", "benchmarks", "docs", "examples", "packaging", "runner", "static", "web_ui_types"},
    "trust": {"audit", "enrolment", "identity", "moves", "trust"},
    "upgrades": {"fleet_settings", "installer", "packaging", "systemd", "upgrades", "wire"},
    "year": {"year"},
}
"""The names of the folders whose code each area tests. Code that all areas share is left to the rotating part."""
ROTATING_SHARE = 0.2
"""Of the time. Most changes touch more areas than fit, and the others would never have their turn."""


@dataclass(frozen=True)
class Plan:
    changed: list[RecordedFile]
    rotating: list[RecordedFile]


def estimate_seconds(files: Sequence[RecordedFile], clusters: int) -> float:
    """Return how long the files take on the machine that has recorded them, with so many clusters at once."""
    return sum(_estimate_kind(kind, clusters) for kind in split_by_kind(files))


def _estimate_kind(files: Sequence[RecordedFile], clusters: int) -> float:
    computing_s = sum(file.cpu_s for file in files) / clusters
    waiting_s = sum(file.wall_s for file in files) / (2 * clusters)  # spare processes run beside those that wait
    longest_s = max((file.wall_s for file in files), default=0.0)
    return max(computing_s, waiting_s, longest_s)


def plan_files(
    files: Sequence[RecordedFile], changed_paths: Collection[str], commit: str, seconds: float, clusters: int
) -> Plan:
    """Fill ``seconds`` with changed test files, then the tests of changed areas, then a part that the commit picks."""
    rotated = sorted(files, key=lambda file: hashlib.sha256(f"{commit} {file.name}".encode()).digest())
    edited = [file for file in rotated if f"tests/{file.name}" in changed_paths]
    folders = {PurePath(path).parent for path in changed_paths}
    affected = [file for file in rotated if _is_affected(file.name, folders)]
    others = [file for file in rotated if file not in edited and file not in affected]
    chosen: list[RecordedFile] = []

    def fill(candidates: Sequence[RecordedFile], limit_s: float) -> None:
        for file in candidates:
            if file not in chosen and estimate_seconds([*chosen, file], clusters) <= limit_s:
                chosen.append(file)

    fill(edited + affected, seconds * (1 - ROTATING_SHARE))
    fill(others + edited + affected, seconds)
    return Plan([file for file in chosen if file not in others], [file for file in chosen if file in others])


def _is_affected(name: str, changed_folders: Collection[PurePath]) -> bool:
    area = area_of(name)
    if area == "unit":  # these mirror the source
        return PurePath("agent", *PurePath(name).parent.parts[1:]) in changed_folders
    return any(part in AREAS.get(area, ()) for folder in changed_folders for part in folder.parts)
