"""Gives a job's parameters each name of a tied weight again, and no markers, as ``load_state_dict`` wants them."""

from pathlib import Path

from agent.drivers.model_files.file_parts import FileOfParts, FilePart
from agent.drivers.model_files.safetensors_files import read_header
from agent.foundation.errors import Malformed
from agent.logic.training.parameter_header import TIED, header_of, is_marker
from agent.logic.training.safetensors_header import UNTIED_FROM


def untied(blob: Path) -> FileOfParts | None:
    """Return the parameters in a blob's file with a copy for each further name; None if it has no markers.

    Raises:
        Malformed: it has no parameters, or a name is tied to nothing.
        OSError: it cannot be read.
    """
    header = read_header(blob)
    tensors = {name: tensor for name, tensor in header.tensors.items() if not is_marker(name)}
    ties = [name.partition(TIED) for name in header.tensors if TIED in name]
    if len(tensors) == len(header.tensors):
        return None
    for name, _, first in ties:
        if first not in tensors:
            raise Malformed(f"{name[:80]!r} is tied to a tensor that the parameters lack")
        tensors[name] = tensors[first]
    shapes = {name: tensor.shape for name, tensor in tensors.items()}
    head, _ = header_of(header.label, shapes, **{UNTIED_FROM: blob.name})
    return FileOfParts(head, [FilePart(blob, tensor.start, tensor.end) for _, tensor in sorted(tensors.items())])
