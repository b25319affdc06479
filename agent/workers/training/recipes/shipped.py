"""The shipped recipes: files of the same form as a job's own code, which run in the same way.

Images may have any size. Parameters name it in their label, ``mnist-2nn/28``, so that a site without data can
build the model too.
"""

from pathlib import Path

import torch

from agent.foundation.errors import Malformed, UsageError
from agent.logic.bundles.code_bundle import CodeBundle, SourceFile
from agent.workers.data.column_table import ColumnTable
from agent.workers.data.errors import ImagesUnsuitable
from agent.workers.data.idx_images import SIDE_MAX

RECIPES = ("mnist-2nn", "mnist-cnn")
DEFAULT_SIDE = 28
"""Image side of MNIST, for initial parameters created at a site without data."""
IDX_DIMENSIONS = 3
SIDE_MIN = 4
"""Two pooling layers reduce each side to a quarter."""


def bundle_of(recipe: str) -> CodeBundle:
    """Return the recipe's source.

    Raises:
        UsageError: unknown recipe.
    """
    if recipe not in RECIPES:
        raise UsageError(
            f"no recipe {recipe!r}",
            why=f"shipped are {', '.join(RECIPES)}",
            mend="correct the job, or give it code of its own",
        )
    name = f"{recipe.replace('-', '_')}.py"
    return CodeBundle(name, (SourceFile(name, Path(__file__).with_name(name).read_bytes()),))


def label_of(recipe: str, table: ColumnTable | None) -> str:
    """Return the label of this recipe's parameters for such images; None: those of MNIST."""
    return f"{recipe}/{DEFAULT_SIDE if table is None else _side(table)}"


def table_for(label: str, recipe: str, table: ColumnTable | None) -> ColumnTable:
    """Return the table that gives the model its shape: the site's, or one without rows.

    Raises:
        Malformed: the parameters are of another recipe.
        ImagesUnsuitable: they are for images of another size.
        UsageError: the recipes do not support this size.
    """
    found, _, side = label.rpartition("/")
    if found != recipe or not side.isascii() or not side.isdigit():
        raise Malformed(f"parameters of {label!r}", why=f"the job's recipe is {recipe!r}")
    if not SIDE_MIN <= int(side) <= SIDE_MAX:
        raise UsageError(f"{recipe!r} cannot take images of side {side}", why=f"{SIDE_MIN} to {SIDE_MAX} work")
    if table is None:
        shape = 0, int(side), int(side)
        return ColumnTable({"image": torch.zeros(shape, dtype=torch.uint8), "label": torch.zeros(0)}, 0)
    if _side(table) != int(side):
        raise ImagesUnsuitable(
            f"this site's images are of side {_side(table)}",
            why=f"the job's model takes images of side {side}",
            mend="bind data of the same size at every site",
        )
    return table


def _side(table: ColumnTable) -> int:
    images = table["image"]
    if not isinstance(images, torch.Tensor) or images.ndim != IDX_DIMENSIONS:
        raise ImagesUnsuitable(
            "the recipes take square grey images", why="the dataset has others", mend="bind a directory of IDX files"
        )
    return int(images.shape[-1])
