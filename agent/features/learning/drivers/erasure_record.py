"""Remembers, outside the folder of the samples, which of them were left after a data set's latest erasure.

A list of the erased ones would miss a person's samples that had already expired here, but are still in a backup.
The ids are random, so the record tells nothing about anybody. Without a record, restored samples wait for the operator.
"""

import logging
import os
import sqlite3
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

import orjson

from agent.drivers.system.state_files import read_state_file, remove_file, replace_file, require_type
from agent.features.learning.drivers.sample_store import BEGUN_EMPTY, RESTORED, SampleStore
from agent.foundation.errors import Corruption
from agent.foundation.state_entries import StateFolder

_FACT: Final = "erasures"
"""``history`` and ``erasures`` of the record, kept in the store so that a backup has them."""
_MEND: Final = "delete it, restart the agent and make a new backup; the samples of earlier ones are restored locked"

_log = logging.getLogger("atoll.learning")


class _Content(NamedTuple):
    history: str
    """A random name for the time during which no erasure went unrecorded."""
    erasures: int
    left: Sequence[str]


class ErasureRecord:
    """The record of one data set. Its methods block, and raise the errors of ``SampleStore``."""

    def __init__(self, samples_dir: Path, dataset: str) -> None:
        self._path = samples_dir.parent / StateFolder.ERASURES / f"{dataset}.json"

    def begin(self, store: SampleStore) -> None:
        """Start a new history, unless the record is that of this store."""
        content = self._read()
        if store.fact(RESTORED):
            remove_file(self._path)
        elif content is None or store.fact(_FACT) != [content.history, content.erasures]:
            history = os.urandom(16).hex()
            may_be_erased = self._path.exists() if content is None else bool(content.erasures and not content.left)
            if not (store.count or store.fact(_FACT) or may_be_erased):
                with suppress(sqlite3.Error):  # as in ``_write``
                    store.set_fact(BEGUN_EMPTY, history)
            self._write(_Content(history, 0, ()), store)

    @contextmanager
    def erasing(self, store: SampleStore | None) -> Iterator[None]:
        """Record the erasure in the block; without ``store``, of all samples. A crash leaves no outdated record."""
        content = self._read()
        remove_file(self._path)
        yield
        if content is not None:
            self._write(_Content(content.history, content.erasures + 1, store.ids() if store else ()), store)

    def apply(self, restored: SampleStore) -> int | None:
        """Delete what may have been erased since a backup, and return how many; None if the record cannot tell."""
        content = self._read()
        (history, erasures) = restored.fact(_FACT) or ("", 0)
        if content is None or content.history != history or content.erasures < erasures:
            return None
        if content.erasures == erasures:
            return 0
        left = {*content.left}
        gone = [sample for sample in restored.samples() if sample.id not in left]
        restored.forget(gone, {sample.origin for sample in gone}, is_by_cell=True)
        restored.set_fact(_FACT, [history, content.erasures])
        restored.compact()
        return len(gone)

    def check(self) -> None:
        """Raise ``Corruption`` if the record is damaged or cannot be read."""
        read_state_file(self._path, _decode, _MEND)

    def _read(self) -> _Content | None:
        try:
            return read_state_file(self._path, _decode, _MEND)
        except Corruption as error:
            _log.error("a record of erasures is lost, so samples of earlier backups will be locked: %s", error.what)
            return None

    def _write(self, content: _Content, store: SampleStore | None) -> None:
        remove_file(self._path)
        with suppress(OSError, sqlite3.Error):  # a full disk must not prevent an erasure
            if store is not None:
                store.set_fact(_FACT, [content.history, content.erasures])
            self._path.parent.mkdir(0o700, exist_ok=True)
            replace_file(self._path, orjson.dumps(content._asdict()))


def _decode(content: bytes) -> _Content:
    fields = orjson.loads(content)
    left = [require_type(sample_id, str) for sample_id in require_type(fields["left"], list)]
    return _Content(require_type(fields["history"], str), require_type(fields["erasures"], int), left)
