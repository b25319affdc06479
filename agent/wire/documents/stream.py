"""The ``stream`` document: which model watches which sources, and where its events go."""

import re
from fnmatch import fnmatchcase
from typing import Annotated, Final, Literal

from agent.foundation.frozen_struct import Struct
from agent.foundation.toml_reading import Between, Each, LengthLimit, Matches
from agent.foundation.valid_name_patterns import MODEL
from agent.wire.catalog_documents import Body, Pattern
from agent.wire.documents.file_tables import IS_NAME_OR_EMPTY
from agent.wire.membership_records import Name
from agent.wire.messagepack_codec import AtMost, Range, omitted

FPS_MIN: Final = 0.001
FPS_MAX: Final = 120.0
WINDOW_ROWS_MAX: Final = 10_000
"""A window is kept in memory, and is sent to the model as one request."""
LABELS_MAX: Final = 256
LABEL_CHARS_MAX: Final = 128

EventKind = Literal["changes", "tracks", "all"]
_Labels = Annotated[tuple[Annotated[str, AtMost(LABEL_CHARS_MAX)], ...], AtMost(LABELS_MAX)]
_TableLabels = Annotated[tuple[str, ...], LengthLimit(LABELS_MAX), Each(LengthLimit(LABEL_CHARS_MAX))]
_IS_SOURCE = Matches(
    re.compile(r"[a-z0-9*][a-z0-9._*-]{0,63}"),
    "it must be the NAME of a site's [sources.NAME], in which * stands for any letters",
)
_IS_MODEL = Matches(re.compile(f"{MODEL.pattern}(:{MODEL.pattern})?"), "it must be a model's NAME or NAME:VERSION")


class Stream(Body):
    """Runs at every site that has a matching source. It holds no address, password or geometry."""

    kind: Literal["stream"]
    name: Name
    source: Pattern
    model: Annotated[str, AtMost(129)]
    """``NAME`` or ``NAME:VERSION``."""
    fps: Annotated[float, Range(FPS_MIN, FPS_MAX)] = 5.0
    """Frames a second that the model gets at most."""
    events: EventKind = "changes"
    sink: Annotated[str, AtMost(64)] = ""
    """Empty: the events are only kept for clients that ask for them."""
    window: Annotated[int, Range(1, WINDOW_ROWS_MAX)] = 1
    """Readings of a sensor that the model gets at once."""
    every: Annotated[int, Range(1, WINDOW_ROWS_MAX)] = 1
    """New readings between two windows."""
    fields: _Labels = ()
    """The keys of a reading that the model gets, in this order."""
    classes: _Labels = ()
    """The classes that count; empty: all."""
    score_min: Annotated[float, Range(0.0, 1.0)] = 0.0
    """The lowest score that counts; 0: the default."""
    motion: bool = True
    """Whether frames without motion are skipped."""
    is_active: bool = True
    answer_field: Annotated[str, AtMost(200)] = omitted("")
    """The part of the answer that events are made of; empty: all of it."""

    def reads(self, source: str) -> bool:
        """Whether the stream runs on the source of this name."""
        return self.is_active and fnmatchcase(source, self.source)


class StreamTable(Struct):
    """``[stream.NAME]``."""

    source: Annotated[str, _IS_SOURCE]
    model: Annotated[str, _IS_MODEL]
    fps: Annotated[float, Between(FPS_MIN, FPS_MAX)] = 5.0
    events: EventKind = "changes"
    sink: Annotated[str, IS_NAME_OR_EMPTY] = ""
    window: Annotated[int, Between(1, WINDOW_ROWS_MAX)] = 1
    every: Annotated[int, Between(1, WINDOW_ROWS_MAX)] = 1
    fields: _TableLabels = ()
    classes: _TableLabels = ()
    score_min: Annotated[float, Between(0.0, 1.0)] = 0.0
    motion: bool = True
    is_active: bool = True
    answer_field: Annotated[str, LengthLimit(200)] = ""
