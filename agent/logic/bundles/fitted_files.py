"""The blob with the fitted models that a code bundle loads: a map of MessagePack from names to contents."""

from collections.abc import Mapping
from hashlib import sha256
from mmap import mmap
from typing import Final

import msgpack

from agent.foundation.errors import Malformed, UsageError
from agent.logic.bundles.code_bundle import FILES_MAX, CodeBundle, SourceFile

FITTED_BYTES_MAX: Final = 2 << 30
"""As for an ONNX file. Each process of the model reads it into memory."""

# The names in the blob of a model that its library serves.
SAVED_MODEL: Final = "model"
LAYOUT: Final = "layout.json"
TRUSTED_TYPES_FILE: Final = "trusted_types.txt"
"""In that model's bundle, where it is approved: the further functions and classes that the saved model may name."""
ANSWERS_UNCHECKED: Final = "whether its answers are yours"
"""In the result of the check of such a model, if the user has given none."""


def pack_fitted(files: Mapping[str, bytes]) -> bytes:
    """Return the blob; raise ``UsageError`` if it is too large."""
    if sum(map(len, files.values())) > FITTED_BYTES_MAX:
        raise UsageError(f"the fitted model has more than {FITTED_BYTES_MAX >> 30} GiB", mend="fit a smaller one")
    return bytes(msgpack.packb(dict(sorted(files.items()))))


def unpack_fitted(blob: bytes | mmap) -> dict[str, bytes]:
    """Return the files by name; raise ``Malformed`` for any other blob."""
    try:
        files = msgpack.unpackb(blob, max_map_len=FILES_MAX, max_array_len=0, max_bin_len=FITTED_BYTES_MAX)
    except ValueError:
        files = None
    if not isinstance(files, dict) or not all(isinstance(content, bytes) for content in files.values()):
        raise Malformed("the file with the fitted models cannot be read", mend="push the model again")
    return files


def take_named_files(bundle: CodeBundle, files: dict[str, bytes]) -> list[SourceFile]:
    """Remove and return the files that the bundle names; raise ``Malformed`` unless they are the approved ones."""
    taken = []
    for file in bundle.fitted:
        content = files.pop(file.path, b"")
        if sha256(content).digest() != file.sha256:
            raise Malformed(f"{file.path} is not the fitted model that belongs to the code")
        taken.append(SourceFile(file.path, content))
    return taken
