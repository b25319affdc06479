"""Tables with a site's columns and none of its cells.

Code is tried on them, so that no row decides whether it is refused.
"""

import ast
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from random import Random

import torch
from torch import Tensor

from agent.foundation.errors import AtollError
from agent.logic.bundles.code_bundle import CodeBundle
from agent.logic.bundles.column_kinds import column_name
from agent.workers.data.column_table import ColumnTable, ColumnUnclear, Stored
from agent.workers.data.images.lazy_images import LazyImages

ROWS, IMAGE_ROWS = 96, 12
SIDE, SIDE_MAX = 64, 512
"""The side of a made-up image if the site's images differ in size, and the largest side, as all are in memory."""
WORDS = ("the", "a", "good", "Bad", "day", "7")
TEXT_CHARS_MAX = 40
"""A longer string in the source is no value of a cell."""


def made_up_tables(table: ColumnTable, bundle: CodeBundle) -> list[ColumnTable]:
    """Return a table with varied cells, and one whose numbers are 0 and a few 1, as labels are.

    Cells are also taken from the constants in the source, so that some rows pass its filters and look-ups.
    """
    constants = _constants(bundle)
    texts = [constant for constant in constants if isinstance(constant, str) and len(constant) <= TEXT_CHARS_MAX]
    numbers = [constant for constant in constants if isinstance(constant, int | float) and constant < 2**31]
    classes = {column_name(class_list.column): len(class_list.names) for class_list in bundle.classes}
    has_images = any(
        isinstance(column, LazyImages) or (isinstance(column, Tensor) and column.dim() > 1)
        for column in table.stored.values()
    )
    count, tables = IMAGE_ROWS if has_images else ROWS, []
    for is_varied in (True, False):
        cells = _Cells(count, texts, numbers, is_varied, Random(0))  # noqa: S311 - not a secret
        columns = {name: cells.column(column, classes.get(name, 0)) for name, column in table.stored.items()}
        tables.append(ColumnTable(columns, count, table.infos))
        tables[-1].is_training = table.is_training
        tables[-1].reads, tables[-1].texts_used = table.reads, table.texts_used
    return tables


def _constants(bundle: CodeBundle) -> list[object]:
    found: list[object] = []
    for file in bundle.files:
        with suppress(SyntaxError, ValueError, RecursionError):
            nodes = ast.walk(ast.parse(file.content)) if file.path.endswith(".py") else ()
            found += (node.value for node in nodes if isinstance(node, ast.Constant))
    return [*dict.fromkeys(found)]


def _any_image(images: LazyImages) -> Tensor:
    """Return an image for its type and channels, which all have in common."""
    with suppress(AtollError, IndexError):
        return images.pixels(0)
    return torch.zeros(3, 1, 1, dtype=torch.uint8)


@dataclass(frozen=True, slots=True)
class _Cells:
    """Makes up the columns of one table."""

    count: int
    texts: Sequence[str]
    numbers: Sequence[float]
    is_varied: bool
    random: Random

    def column(self, like: Stored, classes: int) -> Stored:
        """Return a column of the same type."""
        rows = range(self.count)
        if isinstance(like, ColumnUnclear):
            return like
        if isinstance(like, LazyImages):
            size, first = getattr(like, "size", None), _any_image(like)
            sides = [min(side, SIDE_MAX) for side in (size or (SIDE, SIDE))[::-1]]
            images = self._pixels((*first.shape[:-2], *sides), first.dtype)
            return images if size else [*images]
        if isinstance(like, Tensor):
            if like.dim() > 1:
                return self._pixels(like.shape[1:], like.dtype)
            return torch.tensor([self._number(classes) for _ in rows]).to(like.dtype)
        if like and isinstance(one := like[0], Tensor):  # images of many sizes, boxes or labels
            shape = (len(one), SIDE, SIDE) if one.dim() > 2 else (1, *one.shape[1:])  # noqa: PLR2004
            return [torch.zeros(shape, dtype=one.dtype) for _ in rows]
        return [self._text() for _ in rows]

    def _pixels(self, shape: Sequence[int], dtype: torch.dtype) -> Tensor:
        generator = torch.Generator().manual_seed(0)
        return torch.randint(256, (self.count, *shape), generator=generator).to(dtype)

    def _number(self, classes: int) -> float:
        random = self.random
        if not self.is_varied or classes == 1:
            return float(classes != 1 and random.randrange(4) == 0)
        if classes:
            return random.randrange(classes)
        large = random.random() * 10 ** random.randrange(1, 5)
        return random.choice((random.randrange(3), large, random.choice(self.numbers or [1])))

    def _text(self) -> str:
        if self.texts and self.random.randrange(4):
            return self.random.choice(self.texts)
        return " ".join(self.random.choices(WORDS, k=self.random.randrange(1, 9)))
