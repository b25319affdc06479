"""Keeps each source's devices across restarts and reloads, because a dead device never makes itself known again."""

import asyncio
import hashlib
import logging
import math
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

import orjson

from agent.drivers.system.clock import monotonic_s, wall_s
from agent.drivers.system.shielding import shield
from agent.drivers.system.state_files import read_state_file, replace_file
from agent.features.streams.logic.liveness import Devices
from agent.features.streams.logic.source_spec import SourceSpec
from agent.foundation.errors import Corruption, StoreFault

SAVE_EVERY_S: Final = 10.0
"""Devices that come and go must not wear out an SD card. Meanwhile, their source's inbox keeps the new ones."""

_log = logging.getLogger("atoll.streams")


class KnownDevices:
    """The devices of all sources. The file has, by source and device, the Unix time of a silent one's last reading."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._saving = asyncio.Lock()
        self._devices: dict[str, Devices] = {}
        self._saved: dict[str, dict[str, bool]] | None = None
        try:
            self._devices = read_state_file(path, _decode, "check that all devices still send") or {}
        except Corruption as error:  # living devices fill the list again
            _log.error("the list of devices is lost, so those that are silent now go unnoticed: %s", error)

    def follow(self, specs: Iterable[SourceSpec]) -> dict[str, Devices]:
        """Return the devices of these sources by the source's name, and forget all others."""
        now = monotonic_s()
        by_key = {_key_of(spec): spec for spec in specs}
        self._devices = {key: self._devices.get(key) or Devices(math.inf, (), now, key) for key in by_key}
        for key, spec in by_key.items():
            self._devices[key].configure(spec.silent_after_s, spec.expected_devices, now)
        return {spec.name: self._devices[key] for key, spec in by_key.items()}

    async def run(self) -> None:
        """Save changes until cancelled, and once more then."""
        try:
            while True:
                await shield(self._try_to_save())  # or the last write could overlap with this one
                await asyncio.sleep(SAVE_EVERY_S)
        finally:
            await self._try_to_save()

    async def save(self) -> None:
        """Write the file if a device has come, gone or changed its state; raises ``StoreFault``."""
        async with self._saving:
            covered = [(devices, {*devices.unsaved}) for devices in self._devices.values()]
            await self._save_changes()
            for devices, names in covered:  # others may have appeared during the write
                devices.unsaved -= names

    async def _try_to_save(self) -> None:
        with suppress(StoreFault):  # the outbox reports a failing disk
            await self.save()

    async def _save_changes(self) -> None:
        now = monotonic_s()
        offset_s = wall_s() - monotonic_s()
        states = {}
        for key, devices in self._devices.items():
            alive = devices.alive(now)
            if alive:
                states[key] = alive
        if states == self._saved:
            return
        times = {key: _date_silences(self._devices[key], alive, offset_s) for key, alive in states.items()}
        try:
            await asyncio.to_thread(self._write, times)
        except OSError as error:
            what = "the list of devices cannot be written"
            mend = "check the disk of state_dir"
            raise StoreFault(what, why=str(error), mend=mend) from error
        self._saved = states

    def _write(self, times: dict[str, dict[str, float | None]]) -> None:
        staged = self._path.with_name(f"{self._path.name}.new")
        if not times:
            staged.unlink(missing_ok=True)
            self._path.unlink(missing_ok=True)
            return
        replace_file(self._path, orjson.dumps(times), draft=staged)


def _decode(content: bytes) -> dict[str, Devices]:
    by_source = {}
    for key, times in orjson.loads(content).items():
        devices = Devices(math.inf, (), monotonic_s(), key)
        for name, heard_at in times.items():
            silent_s = 0.0 if heard_at is None else max(0.0, wall_s() - heard_at)
            devices.heard(name, monotonic_s() - silent_s)
        devices.unsaved.clear()
        by_source[key] = devices
    return by_source


def _date_silences(devices: Devices, alive: dict[str, bool], offset_s: float) -> dict[str, float | None]:
    """Return the Unix time of each silent device's last reading, and None for the others."""
    times: dict[str, float | None] = dict.fromkeys(alive)
    for name, is_alive in alive.items():
        if not is_alive:
            times[name] = devices.heard_at[name] + offset_s
    return times


def _key_of(spec: SourceSpec) -> str:
    """Return a key that changes with the settings that name devices. Their former names would all look silent."""
    fields = spec.mapping.get("fields", {}).values()
    topics = sorted({entry["topic"] for entry in fields if isinstance(entry, dict) and "topic" in entry})
    terms = spec.name, spec.url, spec.url_file, spec.mapping.get("device") or topics
    return hashlib.sha256(orjson.dumps(terms)).hexdigest()[:16]
