"""Checks job files with the keys of this program's features."""

from collections.abc import Mapping
from typing import Any

from agent.drivers.system.feature_registry import load_part
from agent.drivers.system.training_extensions import load_recipes
from agent.logic.federation.job_spec import JobSpec, parse_job_spec
from agent.logic.federation.job_spec_update_keys import PrivacyKeys


def parse_job_file(raw: Mapping[str, Any], text: str = "") -> JobSpec:
    """See ``parse_job_spec``."""
    return parse_job_spec(raw, text, load_recipes(lambda recipe: recipe.keys), load_part(PrivacyKeys)())
