"""Lines and zones that an admin has drawn in the web UI.

The agent may not write its settings file, so drawings are stored beside its keys, where backups include them. A drawing
replaces a source's lines and zones only while the settings have those that it was drawn over. So editing the settings
always takes effect.
"""

import json
import logging
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from agent.config.holding_kinds import DRAWINGS_FILE
from agent.drivers.system.disk_errors import as_store_fault
from agent.drivers.system.keystore import keep_beside_keys
from agent.drivers.system.state_files import read_state_file, require_type
from agent.features.streams.settings.sections import SourceSection
from agent.foundation.errors import Corruption, UsageError
from agent.foundation.toml_reading import keys_of, listed, read_table

FILE_NAME: Final = DRAWINGS_FILE

_log = logging.getLogger("atoll.streams")


def shapes_of(source: SourceSection) -> dict[str, Any]:
    """Return ``lines``, ``zones`` and ``inside``."""
    return _geometry(source) | {"inside": source.inside}


def _geometry(source: SourceSection) -> dict[str, Any]:
    return {"lines": source.lines, "zones": source.zones}


def checked_shapes(shapes: Mapping[str, Any]) -> dict[str, Any]:
    """Return them as ``shapes_of`` does, or raise ``UsageError``."""
    source, problems = read_table(keys_of(SourceSection), SourceSection, shapes)
    if source is None:
        raise UsageError("these lines and zones cannot be used", why=listed(problems))
    return shapes_of(source)


def _drawn_on(source: SourceSection, drawing: Mapping[str, Any]) -> SourceSection:
    """An ``inside`` that was edited in the settings since the drawing applies, and leaves the drawn lines in place."""
    edited = {line: side for line, side in source.inside.items() if drawing.get("over_inside", {}).get(line) != side}
    drawn = replace(source, **drawing["drawn"])
    inside = {line: side for line, side in (source.inside | drawn.inside).items() if line in drawn.lines}
    rotate, crop = drawing.get("rotate", source.rotate), tuple(drawing.get("crop", source.crop))
    if (rotate, crop) != (source.rotate, source.crop):
        from agent.features.streams.settings.reframed_shapes import reframed  # noqa: PLC0415 - few sites need it

        drawn = replace(drawn, **reframed(_geometry(drawn) | {"inside": inside}, rotate, crop, source))
        inside = drawn.inside
    return replace(drawn, inside=inside | edited)


def read_drawings(folder: Path) -> dict[str, dict[str, Any]]:
    """Return the stored drawings by source, or raise ``Corruption``."""
    return read_state_file(folder / FILE_NAME, _decode, "delete it, and draw the lines and zones again") or {}


def _decode(content: bytes) -> dict[str, dict[str, Any]]:
    drawings = require_type(json.loads(content), dict)
    for drawing in drawings.values():
        require_type(drawing["over"], dict)
        drawing["drawn"] = checked_shapes(drawing["drawn"])
    return drawings


class DrawnShapes:
    """The drawings of one site."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._drawings: dict[str, dict[str, Any]] = {}
        try:
            self._drawings = read_drawings(folder)
        except Corruption as error:
            _log.error("the drawings cannot be read, so the settings' lines and zones apply: %s", error)

    def applied(self, sources: Mapping[str, SourceSection]) -> dict[str, SourceSection]:
        """Return the sources of the settings, with the lines and zones that are in effect."""
        drawn = {name: _drawn_on(sources[name], drawing) for name, drawing in self._valid(sources).items()}
        return {**sources, **drawn}

    def cropped_away(self, sources: Mapping[str, SourceSection]) -> Iterator[str]:
        """Describe each drawn line and zone that is no longer in the picture."""
        for source, drawing in self._valid(sources).items():
            for kind, visible in _geometry(_drawn_on(sources[source], drawing)).items():
                for name in sorted(drawing["drawn"][kind].keys() - visible.keys()):
                    yield f"source {source}: {name} was drawn outside the present crop"

    def save(self, sources: Mapping[str, SourceSection], name: str, shapes: Mapping[str, Any]) -> None:
        """Store a drawing for one of ``sources`` durably, or raise ``UsageError`` or ``StoreFault``."""
        drawn = checked_shapes({"inside": self.applied(sources)[name].inside, **shapes})
        drawing: dict[str, Any] = {
            "over": _geometry(sources[name]),
            "over_inside": sources[name].inside,
            "drawn": drawn,
        }
        drawing |= {"rotate": sources[name].rotate, "crop": sources[name].crop}
        drawings = self._valid(sources) | {name: drawing}
        with as_store_fault("the lines and zones cannot be stored"):
            keep_beside_keys(self._folder, FILE_NAME, json.dumps(drawings).encode())
        self._drawings = drawings
        _log.info("an admin has drawn the lines and zones of source %s", name)

    def _valid(self, sources: Mapping[str, SourceSection]) -> dict[str, dict[str, Any]]:
        drawings = self._drawings.items()
        return {
            name: drawing
            for name, drawing in drawings
            if name in sources and drawing["over"] == _geometry(sources[name])
        }
