"""Follows the erasure of a person through the commands that it takes, and words its audit entries.

Rule: finding nothing proves an erasure only if an earlier command has found that key. Otherwise it may be mistyped.
"""

import asyncio
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from agent.features.learning.drivers.open_erasures import OpenErasure, OpenErasures
from agent.features.learning.logic.answers import Forgotten
from agent.logic.audit.sample_access import COMPLETED, of_erasure
from agent.logic.bundles.persons import compared_key


class ErasureProgress:
    """One command's part in an erasure. It remembers nothing if the conditions name no person."""

    def __init__(self, state_dir: Path, dataset: str, conditions: Mapping[str, Any]) -> None:
        """Read what earlier commands have left open, which blocks."""
        self._file = OpenErasures(state_dir)
        self._conditions = conditions
        self._is_person = "person" in conditions
        self._recorded_obstacle = ""

        key = compared_key(str(conditions.get("person", "")))
        person = (dataset, key)
        earlier = None
        if self._is_person:
            earlier = self._file.find(person)
        self._was_open = earlier is not None
        entry = earlier or OpenErasure(os.urandom(4).hex(), os.urandom(16).hex())

        further = sorted(
            (name, value) for name, value in conditions.items() if name not in ("person", "unsearchable", "similar")
        )
        self._scope = entry.hashed(further) if further else ""
        open_scope = self._scope
        if earlier and earlier.scope != self._scope:  # only a command without further conditions covers both
            open_scope = ""
        self._entry = entry._replace(person=entry.hashed(person), scope=open_scope)

    async def begin(self, found: Forgotten, *, is_trial: bool) -> str:
        """Return what the audit entry says before anything is deleted."""
        detail = self.describe_count(found.forgotten)
        if found.waiting:
            detail += f", and {found.waiting} that wait for feedback"
        self._entry = self._entry._replace(was_found=self._was_found(found))
        if self._is_person and (obstacle := _obstacle(found)):
            detail = f"{detail}; NOT COMPLETE, {obstacle}"
            self._recorded_obstacle = obstacle
            return detail if is_trial else await self._store(detail, is_open=True)
        return detail

    def describe_count(self, samples: int | None) -> str:
        """Return a number of samples with the kinds of the conditions, but never their values."""
        return f"{'all' if samples is None else samples} by {', '.join(self._conditions)}"

    async def fail(self) -> str:
        """Return what the audit entry says after an error."""
        detail = "NOT COMPLETE, ended by an error"
        return await self._store(detail, is_open=True) if self._is_person else detail

    async def end(self, done: Forgotten) -> str:
        """Return what a last audit entry says; empty if the first one has said it all."""
        if not self._is_person:
            return ""
        self._entry = self._entry._replace(was_found=self._was_found(done))
        obstacle = _obstacle(done)
        if obstacle:
            detail = await self._store(f"NOT COMPLETE, {obstacle}", is_open=True)
            if obstacle == self._recorded_obstacle:
                return ""
            return detail
        not_found = "" if self._entry.was_found else "NOT FOUND, nothing has this key"
        if self._can_close:
            return await self._store(not_found or COMPLETED, is_open=False)
        return not_found

    def result(self, done: Forgotten) -> Forgotten:
        """Add ``was_found`` and ``erasure``."""
        if not self._is_person:
            return done
        is_named = self._can_close or (self._was_open and _obstacle(done))
        result = Forgotten.merge(done)
        result.was_found = self._was_found(done)
        result.erasure = self._entry.id if is_named else None
        return result

    @property
    def _can_close(self) -> bool:
        """A command with further conditions has not searched all that an earlier one meant."""
        return self._was_open and self._scope == self._entry.scope

    def _was_found(self, found: Forgotten) -> bool:
        matches = found.forgotten, found.waiting, found.in_memory, found.forgotten_elsewhere, found.events
        is_in_own_data = found.own_data is not None and bool(found.own_data.rows)
        return self._entry.was_found or any(matches) or found.was_repeated or is_in_own_data

    async def _store(self, detail: str, *, is_open: bool) -> str:
        self._was_open |= is_open
        await asyncio.to_thread(self._file.update, self._entry, is_open=is_open)
        return of_erasure(self._entry.id, detail)


def _obstacle(found: Forgotten) -> str:
    """Say what keeps the erasure from being complete; empty if nothing does."""
    own_data = found.own_data
    if own_data and (own_data.rows or not own_data.is_complete):
        count = own_data.rows or "perhaps some"
        return f"{count} rows stay in the data set's path"
    if found.unsearchable:
        return f"{found.unsearchable} rows cannot be searched"
    if found.similar:
        return f"{found.similar} rows have another spelling of the key"
    if found.unclear_events:
        return f"{found.unclear_events} events may name the person"
    return ""
