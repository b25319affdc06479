"""Writes the files of a pipeline, and compares them with the original.

It reads only safetensors, and runs no code from the model's folder.
"""

import json
import mmap
import sys
from base64 import b64encode
from pathlib import Path
from pkgutil import resolve_name
from typing import Any, Final

import numpy as np
import onnx_ir

from agent.serving.onnx.metadata_props import encoded_notes, read_notes
from agent.serving.pipeline_tasks import TASKS
from agent.workers.pipelines.export.original import Original, Unsupported
from agent.workers.pipelines.pipeline import DECODER, SETTINGS, TOKENIZER, Pipeline, open_pipeline
from agent.workers.runtime.session import ModelSession

GRAPH, WEIGHTS = "model.onnx", "model.onnx.data"
INLINE_BYTES_MAX: Final = 256
"""Smaller tensors stay in the graph: ONNX Runtime needs the tensors that hold shapes before it reads the data file."""
ERROR_MAX: Final = 2e-3
"""Largest allowed difference, relative to the largest number. Sums in another order make up to 4e-4 in DETR's scores,
and one level of a pixel makes 4e-3 or more.
"""


def convert(task: str, source: Path, target: Path) -> Original:
    """Write ``GRAPH`` and ``WEIGHTS`` into the folder ``target``.

    Raises:
        Unsupported: sites would answer differently. transformers and PyTorch raise many other kinds.
    """
    original: Original = resolve_name(f"{__package__}.{TASKS[task].original}")(task, source)
    graphs = original.graphs()
    values: list[Any] = [
        value
        for one in graphs
        for value in one.graph.initializers.values()
        if value.const_value.nbytes > INLINE_BYTES_MAX
    ]
    tensors = [value.const_value for value in values]
    stored = onnx_ir.external_data.convert_tensors_to_external(tensors, target, WEIGHTS)
    for value, tensor in zip(values, stored, strict=True):
        value.const_value = tensor
    first, *others = (onnx_ir.to_proto(one).SerializeToString() for one in graphs)
    notes = {SETTINGS: json.dumps({"task": task, **original.settings}), TOKENIZER: original.tokenizer}
    if others:
        notes[DECODER] = b64encode(others[0]).decode()
    (target / GRAPH).write_bytes(first + encoded_notes(notes))
    return original


def load_converted(folder: Path) -> Pipeline:
    """Load the files as a site does."""
    model = (folder / GRAPH).read_bytes()
    with (folder / WEIGHTS).open("rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as weights:
        return open_pipeline(
            model, read_notes(model), lambda graph: ModelSession(graph, "new", "1", (), weights=weights)
        )


def compare(original: Original, pipeline: Pipeline) -> str:
    """Return a sentence that says how well the converted model agrees with the original.

    Raises:
        Unsupported: it does not.
    """
    errors: dict[str, float] = {}
    for what, ours, theirs in original.pairs(pipeline):
        found, wanted = np.asarray(ours), np.asarray(theirs)
        is_exact = wanted.dtype.kind == "i"
        if found.shape != wanted.shape or (is_exact and not np.array_equal(found, wanted)):
            raise Unsupported(f"a site would compute other {what} than transformers")
        error = float(np.abs(found - wanted).max() / max(1, np.abs(wanted).max()))
        if not error <= ERROR_MAX:  # NaN fails too
            raise Unsupported(f"the {what} at a site would differ from those of transformers by {error:.2%}")
        errors[what] = max(error, errors.get(what, 0))
    inputs = next(iter(errors))
    return f"compared with transformers: the same {inputs}, and scores that differ by {errors['scores']:.4%}"


def run(task: str, source: str, compares: str) -> str:
    """Convert into the working folder, for ``confined_converter``; return the result of the comparison, if any."""
    try:
        original = convert(task, Path(source), Path.cwd())
        return compare(original, load_converted(Path.cwd())) if compares else ""
    except Unsupported as error:
        sys.exit(str(error))
