"""Keeps the rows of a job the same each time that a site reads its data set.

Rule: a job has the rows that the site had when it first trained, each on the same side (training or held out) and in
the same place, as far as they still exist. A row is known by its *key*, a digest of its cells. So the site keeps no
copy of the data, and a row that was deleted is not used again.

Each cycle of a standing job takes the rows that the site has by then. Those that it knows stay on their side.
"""

import os
from collections.abc import Callable, Sequence
from hashlib import blake2b
from typing import Final

import msgpack
import numpy as np
import torch
from numpy.typing import NDArray

from agent.foundation.errors import ConfigError
from agent.logic.bundles.column_kinds import FEWER_ROWS, MORE_ROWS, OTHER_ROWS
from agent.logic.training.trainer_messages import LocalData

Rows = tuple[torch.Tensor, torch.Tensor]
"""The numbers of the rows to train on, and of those held out."""
Keys = NDArray[np.uint64]
KEY: Final = "<u8"
VERSION: Final = 1
"""The version of the file's format. The file is MessagePack of this version, the binding's digest, whether the job has
had other rows, three lists of keys, and the cycle. A last False says that ``may_round`` is off; release 0.6 ignores it.
"""
_ODD: Final = np.uint64(0x9E3779B97F4A7C15)


class RowsGone(ConfigError):
    """Too few of a job's rows are left."""

    summary = "most rows that the job had at the site have been changed or deleted"
    cause = "site"


class JobRows:
    """The rows of one job at this site, during one reading."""

    def __init__(self, data: LocalData, stored: bytes | None = None) -> None:
        """``stored``: what ``packed`` returned after an earlier reading; None: there was none.

        Raises:
            RowsGone: it is damaged.
        """
        self._data, self._binding = data, blake2b(ascii((data.path, data.query)).encode()).digest()
        self._first_binding, self._is_replaced = self._binding, False
        self._sides: list[Keys] = []
        """The keys of the rows to train on, of those held out, and of unused ones; empty before the first reading."""
        self._present: Keys = np.zeros(0, KEY)
        self._change = ""
        self._earlier: list[Keys] = []
        """``_sides`` of an earlier cycle, in the first reading of a later one."""
        self.added = 0
        """The number of rows that the job has for the first time."""
        self.has_trained = stored is not None
        self.may_round = False
        """The job began under release 0.6 or before, and goes on with the values that it has had."""
        try:
            if stored is not None:
                version, self._first_binding, self._is_replaced, *sides = msgpack.unpackb(stored)
                if version != VERSION:
                    raise self._gone("a newer version has written their list")
                trained, held, unused = (np.frombuffer(side, KEY) for side in sides[:3])
                self._sides, self.may_round = [trained, held, unused], not sides[4:]
                if data.cycle > max(sides[3:], default=0):
                    self._earlier, self._sides = self._sides, []
                    self._first_binding, self._is_replaced = self._binding, False
        except (ValueError, TypeError):
            raise self._gone("their list is damaged") from None

    @property
    def change(self) -> str:
        """How the data differ from the job's first rows; see ``DataReport.rows``."""
        return OTHER_ROWS if self._is_replaced else self._change

    def select(self, keys: Sequence[int]) -> NDArray[np.bool_]:
        """Return which of the data set's rows belong to the job.

        Raises:
            RowsGone: most are missing, although the operator has bound no other data.
        """
        self._present = present = _distinct(np.array(keys, KEY))
        if self._sides and any(2 * np.isin(side, present).sum() < len(side) for side in self._sides[:2]):
            if self._binding == self._first_binding:
                raise self._gone("most have been changed or deleted since the job began")
            self._sides, self._first_binding, self._is_replaced = [], self._binding, True
        if not self._sides:
            return np.ones(len(present), np.bool_)
        is_known = np.isin(present, np.concatenate(self._sides))
        self._present = present[is_known]
        self._change = "" if is_known.all() else MORE_ROWS
        return is_known

    def split(
        self,
        first: Callable[[], Rows],
        readable: Sequence[int] | None = None,
        groups: Sequence[str] | None = None,
        *,
        is_by_time: bool = False,
    ) -> Rows:
        """Divide the selected rows as before, or by ``first`` in the first reading.

        If some rows are damaged, ``readable`` holds the remaining rows. ``groups`` names the group of each row, and
        ``is_by_time`` says that ``first`` holds out the latest rows.

        Raises:
            RowsGone: a side has no row.
        """
        keys = self._present if readable is None else self._present[np.array(readable, np.int64)]
        if not self._sides:
            rows = self._continued(first(), keys, groups, is_by_time=is_by_time) if self._earlier else first()
            used = [keys[indices.numpy()] for indices in rows]
            self.added = len(np.setdiff1d(np.concatenate(used), np.concatenate([keys[:0], *self._earlier])))
            self._sides = [*used, self._present[~np.isin(self._present, np.concatenate(used))]]
            return rows
        order = keys.argsort()
        left = [side[np.isin(side, keys)] for side in self._sides[:2]]
        if not all(map(len, left)):
            raise self._gone("they cannot be read any more")
        if sum(map(len, left)) < sum(map(len, self._sides[:2])):
            self._change = FEWER_ROWS
        trained, held = (torch.from_numpy(order[keys[order].searchsorted(side)]) for side in left)
        return trained, held

    def count_added_persons(self, persons: Sequence[str]) -> None:
        """Make ``added`` the number of persons with a new row. ``persons``: of the rows that ``split`` has returned."""
        if self.added:
            is_known = np.isin(np.concatenate(self._sides[:2]), np.concatenate([self._present[:0], *self._earlier]))
            self.added = len({persons[row] for row in np.flatnonzero(~is_known).tolist()})

    def _continued(self, fresh: Rows, keys: Keys, groups: Sequence[str] | None, *, is_by_time: bool) -> Rows:
        """Correct a division of all rows, so that known rows and groups stay on their side.

        Only the hold-out of a time series moves on, because otherwise no later row would ever be trained on.
        """
        order = torch.cat(fresh).numpy()
        was_trained, was_held = (np.isin(keys[order], side) for side in self._earlier[:2])
        if groups is not None:
            numbers = np.unique(np.array(groups, object)[order], return_inverse=True)[1]
            was_trained, was_held = (np.isin(numbers, numbers[mask]) for mask in (was_trained, was_held))
        is_held = ((np.arange(len(order)) >= len(fresh[0])) | (was_held & (not is_by_time))) & ~was_trained
        if is_held.all() or not is_held.any():  # all rows of a side have been deleted
            return fresh
        return torch.from_numpy(order[~is_held]), torch.from_numpy(order[is_held])

    def require_same(self, tensors: Sequence[torch.Tensor]) -> None:
        """Check that data that are read as one block, without keys for their rows, are unchanged.

        Raises the same errors as ``select``.
        """
        digest = blake2b(digest_size=8)
        for tensor in tensors:
            digest.update(tensor.contiguous().numpy().data)
        self.select([int.from_bytes(digest.digest(), "little")])
        self.split(lambda: (torch.tensor([0]), torch.tensor([0])))
        self.added *= len(tensors[0])

    def packed(self) -> bytes:
        """Return what the next reading needs."""
        sides = (side.tobytes() for side in self._sides)
        ending = [self._data.cycle] if self.may_round else [self._data.cycle, False]
        return bytes(msgpack.packb([VERSION, self._first_binding, self._is_replaced, *sides, *ending]))

    def _gone(self, why: str) -> RowsGone:
        return RowsGone(
            f"cannot find the job's rows in {self._data.path}",
            why=why,
            mend="put the data back as they were, bind other data, or submit the job again",
        )


def read_rows(data: LocalData, files: Sequence[int]) -> JobRows:
    """``files``: those for ``PrepareRequest.row_files``, of which the second has the rows of an earlier reading."""
    if not files[1:]:
        return JobRows(data)
    return JobRows(data, os.pread(files[1], os.fstat(files[1]).st_size, 0))


def write_rows(rows: JobRows, files: Sequence[int]) -> None:
    """Write the rows to the first of ``files``, if there is one.

    Several processes of a trainer share that file, and write the same bytes.
    """
    content, at = memoryview(rows.packed() if files else b""), 0
    while at < len(content):
        at += os.pwrite(files[0], content[at:], at)


def _distinct(keys: Keys) -> Keys:
    """Make the keys unique: where several rows have the same key, all but the first get new keys."""
    order = keys.argsort(kind="stable")
    ordered, repeats = keys[order], np.empty(len(keys), np.uint64)
    repeats[order] = np.arange(len(keys)) - ordered.searchsorted(ordered)
    return np.asarray(keys + repeats * _ODD, KEY)
