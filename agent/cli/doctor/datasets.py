"""Checks the data sets that a site has bound."""

import json
import os
from itertools import islice
from pathlib import Path

from agent.cli.doctor.findings import Finding, fine, not_measured, problem
from agent.cli.shared.output import abridged
from agent.config.sections.datasets import DatasetSection
from agent.drivers.datasets.data_format_detection import Format, format_of
from agent.drivers.datasets.idx_file_names import HELD_OUT, TRAINED_ON, find, instead
from agent.drivers.system.extras import site_advice
from agent.drivers.system.feature_registry import load_all
from agent.drivers.system.python_command import module_command
from agent.drivers.system.short_process import run_process
from agent.logic.identity.jurisdiction_parsing import check_labels
from agent.wire.internal.collected_data import LABELLED

READ_TIMEOUT_S = 60.0
"""Enough for a gigabyte of text; the doctor's other checks take a second."""
NAMES_SHOWN = 8


def dataset_finding(name: str, bound: DatasetSection, samples_dir: Path) -> Finding:
    """Check that jobs can read the data set ``name``, and what features need of it.

    Raises:
        UsageError: its residency label names a country in a way that matches no site.
    """
    check_labels(bound.residency)
    for check in load_all(lambda manifest: manifest.commands.dataset_checks):
        found: Finding | None = check(name, bound, samples_dir)
        if found:
            return found
    return _check_path(name, bound)


def _check_path(name: str, bound: DatasetSection) -> Finding:
    path = bound.path
    if bound.collect and path.parts[-2:] == (name, LABELLED):
        advice = "set `code` or `trees`, or no job can train on it" * (bound.code == "none" and not bound.trees)
        return fine(f"collects the inputs of {bound.collect} in {path.parent}", advice)
    if not os.access(path, os.R_OK | (os.X_OK if path.is_dir() else 0)):
        return problem(
            f"{path} is not a file or directory that this user may read",
            f"set path in [datasets.{name}] to the file or directory that holds the data",
        )
    images = find(path, (*TRAINED_ON, *HELD_OUT), "images") if path.is_dir() else None
    if images is not None and not os.access(images, os.R_OK):
        return problem(f"{images} may not be read by this user", "let the user that runs the agent read it")
    if images is not None:
        count = sum(1 for _ in islice(path.iterdir(), 1000))
        return fine(f"{path}, {count} entries")
    is_for_rollouts = bound.models not in (None, (), ("*",))
    if bound.code == "none" and not (bound.statistics or bound.trees or is_for_rollouts):
        held = instead(path) if path.is_dir() else f"it is {format_of(path)}"
        return problem(
            f"{path} has no images that a recipe can read: {held}",
            "set `path` to a directory of IDX files, or set `code` to allow jobs with their own code:"
            " see docs/train/datasets.md; `trees` opens a table to that recipe",
        )
    return _read(bound, format_of(path))


def _read(bound: DatasetSection, form: Format) -> Finding:
    """Read the data in a process of its own, because the readers need large libraries."""
    notation = str(bound.local_data().notation)
    command = module_command("agent.workers.data.dataset_summary", str(bound.path), bound.query, notation)
    done = run_process(command, READ_TIMEOUT_S)
    if done.is_late:
        return not_measured(f"{bound.path}, {form}; not read to the end within {READ_TIMEOUT_S:.0f} s")
    if done.failure:
        return problem(f"{bound.path} cannot be read: {done.reason}", site_advice("train"))
    found = json.loads(done.output)
    if error := found.get("error"):
        return problem(f"{error['what']}: {error['why']}", error["mend"])
    columns = abridged(found["columns"], NAMES_SHOWN)
    evidence = f"{bound.path}, {form}: {found['rows']} rows with {columns}"
    return fine(evidence, "; ".join([*found["unclear"][:3], *found["warnings"]]))
