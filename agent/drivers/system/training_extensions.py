"""Loads what features have registered at the extension point ``training``."""

from collections.abc import Callable
from typing import Any

from agent.drivers.system.feature_registry import list_features, load, load_all
from agent.foundation.feature_manifest import Launcher, Recipe, Reference


def load_recipes(part_of: Callable[[Recipe], Reference]) -> dict[str, Any]:
    """Import one part of each recipe, and return them by the recipes' names."""
    return {
        recipe.name: load(feature.qualify(part_of(recipe)))
        for feature in list_features()
        for recipe in feature.manifest.training.recipes
    }


def has_launcher() -> bool:
    """Whether this program can do what ``[training.launcher]`` asks for."""
    return any(feature.manifest.training.launchers for feature in list_features())


def load_launcher(part_of: Callable[[Launcher], Reference]) -> Any:
    """Import one part of the launcher. Settings that name a command are refused by a program without one."""
    parts = load_all(lambda manifest: map(part_of, manifest.training.launchers))
    assert len(parts) == 1, "[training.launcher] has no key that chooses among several"
    return parts[0]
