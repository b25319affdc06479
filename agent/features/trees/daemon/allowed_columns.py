"""Reads ``trees`` in each ``[datasets.NAME]``."""

from agent.config.settings import SiteSettings
from agent.features.trees.logic.permission import TreesPermission
from agent.logic.training.column_lists import ALL
from agent.logic.training.recipe_permission import RecipePermission


def read_permission(settings: SiteSettings) -> RecipePermission:
    """A data set that is open to the code of all signers is open to trees too."""
    return TreesPermission(
        {name: (ALL,) if dataset.code == "signers" else dataset.trees for name, dataset in settings.datasets.items()}
    )
