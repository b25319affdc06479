"""Files in which a site remembers what its models' tensors have meant (``agent.gateway.requests.tensor_guard``)."""

import hashlib
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import field
from pathlib import Path
from typing import Final

import orjson

from agent.drivers.system.state_files import move_into_place, read_state_file, replace_file
from agent.foundation.errors import Corruption
from agent.foundation.frozen_struct import Struct

_MEND: Final = (
    "its name is the SHA-256 of a model's name; check that applications' tensors fit that model's default version,"
    " then delete the file"
)


class StoredTensorMeaning(Struct):
    """What a model's tensors have meant at this site."""

    confirmed_ms: int = 0
    """The model's latest confirmation at that time."""
    facts: Mapping[str, str] = field(default_factory=dict)
    is_damaged: bool = False


def locate_memory(folder: Path, model: str) -> Path:
    """Return the file of a model, which may not exist."""
    return folder / hashlib.sha256(model.encode()).hexdigest()


def list_memories(folder: Path) -> list[Path]:
    """Return the files of all models, without what an interrupted write has left."""
    return sorted(folder.glob("[0-9a-f]" * 64))


def read_memory(path: Path) -> StoredTensorMeaning | None:
    """Return None if there is no such file; raise ``Corruption`` if it is damaged."""
    return read_state_file(path, _decode, _MEND)


def _decode(content: bytes) -> StoredTensorMeaning:
    fields = orjson.loads(content)
    return StoredTensorMeaning(int(fields["confirmed_ms"]), dict(fields["facts"]))


def write_memory(path: Path, memory: StoredTensorMeaning) -> None:
    """Replace a model's file; raises ``OSError``."""
    path.parent.mkdir(mode=0o700, exist_ok=True)
    replace_file(path, orjson.dumps({"confirmed_ms": memory.confirmed_ms, "facts": memory.facts}))


def restore_memories(staged: Path, folder: Path) -> None:
    """Take a backup's files, except where this machine has an intact one, which is not older."""
    for file in list_memories(staged):
        with suppress(Corruption):
            if read_memory(folder / file.name) is not None:
                continue
        folder.mkdir(mode=0o700, exist_ok=True)
        move_into_place(file, folder / file.name)
