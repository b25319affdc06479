"""Sends a DataFrame as named columns in binary, since JSON would take longer than the model."""

from array import array
from collections import deque
from collections.abc import Callable, Generator, Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from importlib import import_module
from typing import Any, Final

from agent.client.frames import pandas
from agent.client.values import body_of
from agent.foundation.loaded_classes import is_a
from agent.logic.serving.named.column_tensors import DATA_FRAME, read_outputs
from agent.logic.serving.named.input_conversion import Message, most_rows
from agent.logic.serving.named.model_names import ModelNames

BATCH_CELLS_MAX: Final = 120_000
"""As float64, they fit into a MiB."""
UNDER_WAY_MAX: Final = 4
"""Keeps client, gateway and two workers busy. The site never holds more batches, however long the DataFrame is."""
_BINARY_TYPES: Final = {"f": ("FP64", "<f8"), "i": ("INT64", "<i8"), "u": ("UINT64", "<u8"), "b": ("BOOL", "?")}


def batch_rows(names: ModelNames) -> int:
    """Return the number of rows for each request."""
    return max(1, min(most_rows(names), BATCH_CELLS_MAX // max(1, len(names.columns))))


def ask_ahead(ask: Callable[[Any], Any], batches: Iterable[Any]) -> Generator[Any, None, None]:
    """Yield the answers in the order of the batches, while the next ones are under way."""
    under_way: deque[Future[Any]] = deque()
    threads = ThreadPoolExecutor(UNDER_WAY_MAX)
    try:
        for batch in batches:
            under_way.append(threads.submit(ask, batch))
            if len(under_way) == UNDER_WAY_MAX:
                yield under_way.popleft().result()
        for asked in under_way:
            yield asked.result()
    finally:
        threads.shutdown(wait=False)  # an interrupted cell must not wait for the site


def write_frame(table: Any) -> Message:
    """Return the request for some rows."""
    inputs = []
    contents = []
    for name, column in table.items():
        tensor: dict[str, Any] = {"name": str(name), "shape": [len(column)]}
        if is_a(column.dtype, "numpy", "dtype") and column.dtype.kind in _BINARY_TYPES:
            datatype, dtype = _BINARY_TYPES[column.dtype.kind]
            contents.append(column.to_numpy(dtype).tobytes())
            tensor |= {"datatype": datatype, "parameters": {"binary_data_size": len(contents[-1])}}
        else:
            tensor |= {"datatype": "BYTES", "data": column.astype(object).where(column.notna(), None).tolist()}
        inputs.append(tensor)
    header, _ = body_of({"parameters": {"content_type": DATA_FRAME, "binary_data_output": True}, "inputs": inputs})
    return Message(b"".join([header, *contents]), len(header))


def read_frame(response: Message) -> Any:
    """Return the answers with their columns in the order of ``frames.of_answers``, which has nested ones last."""
    numpy = import_module("numpy")
    outputs = read_outputs(response)
    columns = {}
    for name in sorted(outputs, key=lambda name: "." in name):
        values = outputs[name]
        columns[name] = numpy.asarray(values) if isinstance(values, array) else values
    return pandas().DataFrame(columns)
