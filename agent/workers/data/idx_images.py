"""Reads a site's labelled images in the IDX format of the MNIST files.

A dataset folder holds ``train-images-idx3-ubyte`` and ``train-labels-idx1-ubyte``, optionally compressed
(``.gz``). The hold-out is the ``t10k-`` (or ``test-``) pair if there is one, else a share of the training
images. Images are square and of one size; recipes know the labels 0 to 9.
"""

from collections.abc import Iterable
from pathlib import Path

import torch

from agent.drivers.datasets.data_format_detection import LABEL
from agent.drivers.datasets.idx_file_names import HELD_OUT, TRAINED_ON, Kind, find, instead, usual_name
from agent.foundation.errors import ConfigError
from agent.logic.bundles.column_kinds import CLASSES, IDX
from agent.logic.training.trainer_messages import LocalData
from agent.wire.data_report import ColumnInfo
from agent.workers.data.column_table import ColumnTable
from agent.workers.data.errors import DatasetUnreadable, HoldoutEmpty, ImagesUnsuitable
from agent.workers.data.holdout import check_divisible, own_rows, split_in_place
from agent.workers.data.images.idx_file import IMAGES_MAGIC, LABELS_MAGIC, Bytes, read_idx

SIDE_MAX = 256
RECIPE_CLASSES = 10

_Pair = tuple[torch.Tensor, torch.Tensor]
"""Images (n, side, side), 0 to 255, and their labels (n,)."""


class LabelUnknown(ConfigError):
    """The recipes have no class for some labels."""

    summary = "the site's dataset has labels that are none of the recipe's classes"


def read_idx_images(data: LocalData, *, is_for_recipe: bool) -> tuple[ColumnTable, ColumnTable]:
    """Return the images to train on and those held out; they share the memory into which the files were read.

    Raises:
        ConfigError: a file is missing, damaged or does not match the others, or has a label that is not for a
            recipe; the text names it.
    """
    folder = Path(data.path)
    images, labels = trained = _pair(folder, TRAINED_ON, is_for_recipe=is_for_recipe)
    if not len(images):
        raise _bad(ImagesUnsuitable, _place(folder, TRAINED_ON, "images"), "no images")
    if (path := _found(folder, HELD_OUT, "images")) is not None:
        held = _pair(folder, HELD_OUT, is_for_recipe=is_for_recipe)
        _check_held_out(path, held[0], images.shape[-1])
    elif len(images) == 1:
        path = _place(folder, TRAINED_ON, "images")
        raise _bad(HoldoutEmpty, path, "one image cannot also be held out")
    else:
        trained, held = ((images[rows], labels[rows]) for rows in split_in_place(data, trained, len(images)))
    check_divisible(data, min(len(trained[1]), len(held[1])))
    return _table(trained, own_rows(data)), _table(held, own_rows(data))


def _check_held_out(path: Path, images: torch.Tensor, side: int) -> None:
    if not len(images):
        raise _bad(
            HoldoutEmpty,
            path,
            "no images to evaluate a model by",
            "remove it: a tenth of the images to train on is held out then",
        )
    if images.shape[-1] != side:
        why = f"images of side {images.shape[-1]}, those to train on have {side}"
        raise _bad(ImagesUnsuitable, path, why)


def _table(pair: _Pair, rows: slice) -> ColumnTable:
    images, labels = (tensor[rows] for tensor in pair)
    infos = ColumnInfo("image", IDX), ColumnInfo(LABEL, CLASSES)
    return ColumnTable({"image": images, LABEL: labels.long()}, len(labels), infos)


def _pair(folder: Path, prefixes: Iterable[str], *, is_for_recipe: bool) -> _Pair:
    images_path = _place(folder, prefixes, "images")
    labels_path = _place(folder, prefixes, "labels")
    images, (count, rows, columns) = _read(images_path, IMAGES_MAGIC, 3)
    labels, (label_count,) = _read(labels_path, LABELS_MAGIC, 1)
    if count and (rows != columns or not 1 <= rows <= SIDE_MAX):
        why = f"images of {rows} x {columns}, square ones up to {SIDE_MAX} work"
        raise _bad(ImagesUnsuitable, images_path, why)
    if label_count != count:
        raise _bad(DatasetUnreadable, labels_path, f"{label_count} labels for {count} images")
    if count and is_for_recipe and int(labels.max()) >= RECIPE_CLASSES:
        why = f"a label of {int(labels.max())}, the largest known is {RECIPE_CLASSES - 1}"
        raise _bad(LabelUnknown, labels_path, why)
    if count and int(images.max()) == 1:
        why = "every pixel is 0 or 1, black is 0 and white 255"
        raise _bad(ImagesUnsuitable, images_path, why, "write them again, times 255")
    side = rows if count else 0  # the header of an empty file may have any
    return torch.from_numpy(images).view(count, side, side), torch.from_numpy(labels)


def _found(folder: Path, prefixes: Iterable[str], kind: Kind) -> Path | None:
    try:
        return find(folder, prefixes, kind)
    except OSError as error:
        raise _bad(DatasetUnreadable, folder, error.strerror or "it cannot be read") from None


def _place(folder: Path, prefixes: Iterable[str], kind: Kind) -> Path:
    """Return the path of a dataset file.

    Raises:
        DatasetUnreadable: missing; the text says what the folder holds instead.
    """
    if (path := _found(folder, prefixes, kind)) is not None:
        return path
    missing = folder / usual_name(next(iter(prefixes)), kind)
    what = instead(folder) if kind == "images" else "there are images without labels"
    raise _bad(
        DatasetUnreadable,
        missing,
        f"No such file: {what}",
        "the recipes read images and labels as IDX files: docs/train/recipes.md shows how to write them",
    )


def _read(path: Path, magic: int, dimensions: int) -> tuple[Bytes, tuple[int, ...]]:
    try:
        with path.open("rb") as file:
            return read_idx(file, magic, dimensions)
    except OSError as error:
        why = error.strerror or "it cannot be read"
        raise _bad(DatasetUnreadable, path, why) from None
    except ValueError as error:
        raise _bad(DatasetUnreadable, path, str(error)) from None


def _bad(
    kind: type[ConfigError], path: Path, why: str, mend: str = "correct the directory bound to the dataset"
) -> ConfigError:
    return kind(f"cannot train on {path}", why=why, mend=mend)
