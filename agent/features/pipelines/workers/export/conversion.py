"""Writes the files of a pipeline, and compares them with the original.

It reads only safetensors, and runs no code from the model's folder.
"""

import json
import mmap
import sys
import tempfile
from base64 import b64decode, b64encode
from contextlib import suppress
from pathlib import Path
from pkgutil import resolve_name
from typing import Any, Final

import numpy as np
import onnx
import onnx_ir

from agent.features.pipelines.logic.pipeline_tasks import REDUCED, TASKS, UNSIGNED_INT8
from agent.features.pipelines.workers.export.int8 import round_graph
from agent.features.pipelines.workers.export.original import Original, Unsupported
from agent.features.pipelines.workers.export.reduced_decoding import compare_reduced
from agent.features.pipelines.workers.pipeline import DECODER, SETTINGS, TOKENIZER, Pipeline, open_pipeline
from agent.logic.serving.onnx.metadata_props import encoded_notes, read_notes
from agent.workers.runtime.session import ModelSession

GRAPH, WEIGHTS = "model.onnx", "model.onnx.data"
INLINE_BYTES_MAX: Final = 256
"""Smaller tensors stay in the graph: ONNX Runtime needs the tensors that hold shapes before it reads the data file."""
ERROR_MAX: Final = 2e-3
"""Largest allowed difference, relative to the largest number. Sums in another order make up to 4e-4 in DETR's scores,
and one level of a pixel makes 4e-3 or more.
"""
ROUNDED_ERROR_MAX: Final = 0.25
"""Largest allowed root mean square of the differences with 8 bits, relative to the spread of an input's scores.
Whisper has 0.1 and DistilBERT 0.16, and unrelated scores have more than 1.
"""
ROUNDED_BOX_ERROR_MAX: Final = 0.05
"""The same for boxes, relative to the picture's size. With more, the box of a small object would miss it."""


def convert(task: str, source: Path, target: Path, *, reduces_jpeg: bool = False) -> Original:
    """Write ``GRAPH`` and ``WEIGHTS`` into the folder ``target``.

    Raises:
        Unsupported: sites would answer differently. transformers and PyTorch raise many other kinds.
    """
    original: Original = resolve_name(f"{__package__}.{TASKS[task].original}")(task, source)
    settings = {"task": task, **original.settings}
    if reduces_jpeg:
        settings |= {"task": settings["task"] + REDUCED, "reduces_jpeg": True}
    notes = {SETTINGS: json.dumps(settings), TOKENIZER: original.tokenizer}
    write_graphs(original.graphs(), notes, target)
    return original


def round_converted(source: Path, target: Path, *, is_unsigned: bool = False) -> None:
    """Write the files of ``convert`` into another folder, with weights of 8 bits."""
    notes = dict(read_notes(model := (source / GRAPH).read_bytes()))
    stored = [model, b64decode(notes[DECODER])] if DECODER in notes else [model]
    graphs = [onnx_ir.from_proto(onnx.load_model_from_string(data)) for data in stored]
    for graph in graphs:
        graph.metadata_props.clear()
        onnx_ir.external_data.set_base_dir(graph.graph, source)
        round_graph(graph, is_unsigned=is_unsigned)
    write_graphs(graphs, notes, target)


def write_graphs(graphs: list[Any], notes: dict[str, str], target: Path) -> None:
    """Write ``GRAPH`` and ``WEIGHTS``; a second graph becomes a note."""
    values: list[Any] = [
        value
        for graph in graphs
        for value in graph.graph.initializers.values()
        if value.const_value.nbytes > INLINE_BYTES_MAX
    ]
    tensors = [value.const_value for value in values]
    stored = onnx_ir.external_data.convert_tensors_to_external(tensors, target, WEIGHTS)
    for value, tensor in zip(values, stored, strict=True):
        value.const_value = tensor
    first, *others = (onnx_ir.to_proto(graph).SerializeToString() for graph in graphs)
    if others:
        notes[DECODER] = b64encode(others[0]).decode()
    (target / GRAPH).write_bytes(first + encoded_notes(notes))


def load_converted(folder: Path) -> Pipeline:
    """Load the files as a site does."""
    model = (folder / GRAPH).read_bytes()
    with (folder / WEIGHTS).open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as weights:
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


def compare_rounded(original: Original, pipeline: Pipeline) -> str:
    """Return a sentence that says how much the model with 8 bits differs from the original.

    Raises:
        Unsupported: too much.
    """
    errors, same = [], list[bool]()
    for what, ours, theirs in original.pairs(pipeline):
        found, wanted = np.asarray(ours), np.asarray(theirs)
        error = np.sqrt(np.mean((found - wanted) ** 2))
        if what == "boxes" and not error <= ROUNDED_BOX_ERROR_MAX:
            raise Unsupported(
                f"with int8, its boxes differ by {error:.1%} of the image, and the limit is"
                f" {ROUNDED_BOX_ERROR_MAX:.0%}; leave out --precision"
            )
        errors.append(error / max(1, wanted.std()))
        if what == "scores":
            same.extend((found.argmax(-1) == wanted.argmax(-1)).flat)
    told = f"scores differ by up to {np.max(errors):.1%} of their spread"
    if not np.max(errors) <= ROUNDED_ERROR_MAX:  # NaN fails too
        raise Unsupported(f"with int8, its {told}, and the limit is {ROUNDED_ERROR_MAX:.0%}; leave out --precision")
    return f"with int8: the same best choice at {sum(same)} of {len(same)} places, and {told}"


def _compare_or_round_finer(original: Original, exact: Path, target: Path) -> str:
    """As ``compare_rounded``, but a model that differs too much first gets the unsigned form, with twice the levels."""
    with suppress(Unsupported):
        return compare_rounded(original, load_converted(target))
    for name in (GRAPH, WEIGHTS):
        (target / name).unlink()
    round_converted(exact, target, is_unsigned=True)
    return f"{compare_rounded(original, load_converted(target))}, in a slower form, since the fast one differs too much"


def run(task: str, source: str, compares: str, precision: str, *photos: str) -> str:
    """Convert into the working folder, for ``confined_converter``; return the result of the comparison, if any.

    The model is also compared before it is rounded, because the error of rounding would hide a wrong export.
    With ``photos``, it gets reduced decoding, which is tried on them.
    """
    target = Path.cwd()
    try:
        with tempfile.TemporaryDirectory(dir=target) as scratch:
            exact = Path(scratch) if precision in ("int8", UNSIGNED_INT8) else target
            original = convert(task, Path(source), exact, reduces_jpeg=bool(photos))
            findings = [compare(original, load_converted(exact))] if compares else []
            if exact != target:
                round_converted(exact, target, is_unsigned=precision == UNSIGNED_INT8)
            if compares and exact != target:
                findings.append(_compare_or_round_finer(original, exact, target))
        if compares and photos:
            findings.append(compare_reduced(load_converted(target), [*map(Path, photos)]))
        return "; ".join(findings)
    except Unsupported as error:
        sys.exit(str(error))
