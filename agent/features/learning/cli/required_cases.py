"""What ``atoll doctor`` checks of a data set's required cases."""

import os
import sqlite3
from pathlib import Path
from typing import Any

from agent.cli.doctor.findings import Finding, problem
from agent.config.sections.datasets import NO_PATH, DatasetSection
from agent.features.learning.drivers.required_case_file import read_cases
from agent.features.learning.drivers.sample_store import read_fact
from agent.features.learning.logic.labels import find_label_rules
from agent.foundation.errors import AtollError, UsageError


def find_unusable_cases(name: str, bound: DatasetSection, samples_dir: Path) -> Finding | None:
    """Check that the site can read the required cases of a data set, if it has any."""
    cases = bound.required_cases
    if cases == NO_PATH:
        return None
    if not (os.access(cases, os.R_OK) and cases.is_file()):
        return problem(
            f"{cases} is not a file that this user may read, so no candidate can be accepted",
            f"set required_cases in [datasets.{name}] to the CSV file with the cases, or remove it",
        )
    try:
        read_cases(cases, find_label_rules(bound.collection_terms(name), _read_model_facts(samples_dir / name)))
    except UsageError as error:
        why = f": {error.why}" if error.why else ""
        return problem(
            f"no candidate can be accepted, because the required cases cannot be used: {error.what}{why}",
            error.mend or f"correct {cases}, or remove required_cases from [datasets.{name}]",
        )
    return None


def _read_model_facts(folder: Path) -> dict[str, Any]:
    """The model may name the classes and their column. Until its first answer, the site does not know them either."""
    try:
        return read_fact(folder, "model") or {}
    except (sqlite3.Error, AtollError, ValueError):  # there are no samples yet, or another check reports the damage
        return {}
