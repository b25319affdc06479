"""Remembers when streams have stopped reading MQTT sources, so that one that comes back reports what it has missed.

The inbox cannot hold this, because it is deleted with the last stream.
"""

import logging
from collections.abc import Iterable
from pathlib import Path
from typing import Final, NamedTuple
from zlib import crc32

import orjson

from agent.drivers.system.state_files import read_state_file, remove_file, replace_file, require_type
from agent.foundation.errors import Corruption

STREAMS_MAX: Final = 1024
"""Four times as many as can run at a site. Beyond it, those that stopped first are forgotten."""

_log = logging.getLogger("atoll.streams")


class Stop(NamedTuple):
    """A row of the file."""

    stream: str
    source: str
    at: float
    addresses: list[int]
    """A checksum of the broker with each topic, by which a renamed source is recognized."""


class StoppedStreams:
    """All times are Unix times."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._stops: list[Stop] = []
        self._must_write = False

    def read(self) -> None:
        """Read the file. This blocks."""
        try:
            self._stops = read_state_file(self._path, _decode, "it is written anew") or []
        except Corruption as error:
            _log.error("streams that are stopped now will report no gap when they run again: %s", error)
            self._must_write = True

    def add(self, stream: str, source: str, addresses: Iterable[str], at: float) -> None:
        """Note that a stream no longer reads a source."""
        self._stops.append(Stop(stream, source, at, [crc32(address.encode()) for address in addresses]))
        del self._stops[:-STREAMS_MAX]
        self._must_write = True

    def take(self, stream: str, source: str, address: str) -> float | None:
        """Return when a stream that reads a source again has stopped; None if it has not."""
        checksum = crc32(address.encode())
        ended = [
            stop
            for stop in self._stops
            if stop.stream == stream and (stop.source == source or checksum in stop.addresses)
        ]
        for stop in ended:
            self._stops.remove(stop)
            self._must_write = True
        return min((stop.at for stop in ended), default=None)

    def take_changes(self) -> list[Stop] | None:
        """Return the stops for ``write``; None if they have not changed."""
        if not self._must_write:
            return None
        self._must_write = False
        return [*self._stops]

    def write(self, stops: list[Stop]) -> None:
        """Replace the file. This blocks."""
        try:
            if stops:
                replace_file(self._path, orjson.dumps([[*stop] for stop in stops]))
            else:
                remove_file(self._path)
        except OSError:  # tried again with the next save; the inbox and the outbox report a failing disk
            self._must_write = True


def _decode(content: bytes) -> list[Stop]:
    rows = require_type(orjson.loads(content), list)
    return [Stop(stream, source, float(at), [*addresses]) for stream, source, at, addresses in rows]
