"""Seeds that several targets share."""

import io
import json
import re
import zipfile
from contextlib import suppress
from dataclasses import fields, is_dataclass
from enum import Enum
from types import UnionType
from typing import Annotated, Literal, NewType, Union, get_args, get_origin, get_type_hints

from agent.foundation.errors import AtollError
from agent.wire.messagepack_codec import Length, Range
from tests.fuzz.harness import ROOT


def transcript():
    return json.loads((ROOT / "tests/recorded/protocol-1/transcript.json").read_text())


def recorded_documents():
    lines = (ROOT / "tests/recorded/documents.jsonl").read_text().splitlines()
    return [bytes.fromhex(json.loads(line)["packed"]) for line in lines]


def manual_toml():
    pages = (path.read_bytes() for path in sorted((ROOT / "docs").rglob("*.md")))
    return [block for page in pages for block in re.findall(rb"```toml\n(.*?)```", page, re.DOTALL)]


def accepted(run, candidates):
    """Yield the candidates that a target without files does not refuse."""
    for candidate in candidates:
        with suppress(AtollError):
            run(candidate, None)
            yield candidate


def sample(kind, bounds=()):
    """Return a value of a type of the MessagePack codec, with every field and list filled."""
    origin, arguments = get_origin(kind), get_args(kind)
    if origin is Annotated:
        return sample(arguments[0], (*bounds, *arguments[1:]))
    if origin in (Union, UnionType) or isinstance(kind, NewType):
        return sample(arguments[0] if origin else kind.__supertype__, bounds)
    length = next((bound.exact for bound in bounds if isinstance(bound, Length)), 1)
    if origin is tuple:
        return (sample(arguments[0]),) * length if arguments[-1] is ... else tuple(map(sample, arguments))
    if origin is Literal or issubclass(kind, Enum):
        return next(iter(arguments or kind))
    if is_dataclass(kind):
        hints = get_type_hints(kind, include_extras=True)
        return kind(*(sample(hints[field.name]) for field in fields(kind)))
    low = max([0, *(bound.low for bound in bounds if isinstance(bound, Range))])
    return {str: "a" * length, bytes: b"a" * length}.get(kind) or kind(low)


def with_tar_checksums(data):
    """Return a tar archive with a correct checksum in each header."""
    blocks = [bytearray(data[at : at + 512]) for at in range(0, len(data), 512)]
    for block in blocks:
        if block[257:262] == b"ustar":
            block[148:156] = b" " * 8
            block[148:155] = b"%06o\0" % sum(block)
    return b"".join(blocks)


def zipped(files, compression=zipfile.ZIP_STORED):
    content = io.BytesIO()
    with zipfile.ZipFile(content, "w") as archive:
        for name, data in files.items():
            archive.writestr(zipfile.ZipInfo(name), data, compression)
    return content.getvalue()
