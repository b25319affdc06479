"""Pushes and asks a model of tables in one process, through the code of the client, the gateway and the worker."""

from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import pandas as pd

from agent.client.fitted_models import save_fitted
from agent.client.values import body_of, row_of
from agent.drivers.model_files.table_file_detection import table_library
from agent.features.tables.workers.decision import decide
from agent.features.tables.workers.layout import Layout
from agent.features.tables.workers.options import TableOptions
from agent.features.tables.workers.sample_files import read_sample
from agent.features.tables.workers.saved_models import load
from agent.features.tables.workers.served_table import ServedTable
from agent.logic.serving.named.input_conversion import Message, read_question
from agent.logic.serving.request import parse_request
from agent.workers.runtime.session import ModelSession, run_options
from agent.workers.runtime.tensors import array_of, write_answer


class Served:
    """A decision, as a site serves it."""

    def __init__(self, model, decision):
        self.decision = decision
        self.reason = decision.reason
        self.trusted = None
        if decision.runtime == "library":
            table = ServedTable(model, Layout.read(decision.content))
            self.signature = table.describe("model", "1")
            self.run = table.run
            return
        session = ModelSession(decision.content, "model", "1", ())
        self.signature = session.signature
        outputs = [spec.name for spec in self.signature.outputs]
        self.run = lambda tensors: dict(zip(outputs, session.run_named(outputs, tensors, run_options()), strict=True))

    def ask(self, rows):
        """Send a DataFrame as records, or bytes as CSV."""
        request = (rows, "text/csv") if isinstance(rows, bytes) else body_of(list_records(rows))
        return read_question(*request, self.signature).answer(None, self.infer)

    def infer(self, message):
        request = parse_request(*message, self.signature)
        found = self.run({tensor.spec.name: array_of(tensor, memoryview(message.body)) for tensor in request.inputs})
        slot = memoryview(bytearray(1 << 22))
        outputs = [found[name] for name in request.output_names]
        length = write_answer(slot, request, outputs, model="model", version="1", served_by="site")
        return Message(bytes(slot[: length.body_bytes]), length.json_bytes)


def list_records(frame):
    return [row_of(row) for row in frame.to_dict("records")]


def push(model, **options):
    """Do what the client does, and for the library also what the command does with the saved file."""
    with TemporaryDirectory() as folder:
        path, decision = save_fitted(model, Path(folder), options)
        if decision.runtime == "onnx":
            return Served(None, decision)
        loaded = load(table_library(path), path.read_bytes(), options.get("trust") or ())
        sample = read_sample(options["rows"], None) if "rows" in options else None
    stated = {name: value for name, value in options.items() if value is not None and name in TableOptions.__slots__}
    served = Served(loaded, decide(loaded, sample, TableOptions(**stated)))
    served.reason = decision.reason
    served.trusted = options.get("trust")
    return served


def ask_library(model, rows):
    """Return what ``check_answers`` expects, as JSON can hold it."""
    predicted = np.asarray(model.predict(rows))
    numbers = np.empty((len(predicted), 0), predicted.dtype)
    if hasattr(model, "predict_proba"):
        numbers = model.predict_proba(rows)
        if isinstance(numbers, list):
            numbers = np.hstack(numbers)
        elif predicted.shape == numbers.shape:  # several labels, each with one probability
            numbers = np.dstack([1 - numbers, numbers]).reshape(len(numbers), -1)
    elif hasattr(model, "score_samples"):
        numbers = model.decision_function(rows)[:, None]
    return {
        "predicted": predicted.reshape(len(predicted), -1).tolist(),
        "numbers": numbers.tolist(),
        "is_float32": numbers.dtype == np.float32,
    }


def check_answers(answers, expected):
    """Every label must be the same, and every number within the rounding of the library's own type."""
    found = pd.json_normalize(answers)
    labels = found.filter(regex="^class")
    numbers = np.array(expected["numbers" if labels.size else "predicted"], float)
    if labels.size:
        assert labels.to_numpy().tolist() == expected["predicted"]
    if labels.shape[1] == 1:
        assert type(answers[0]["class"]) is type(expected["predicted"][0][0])
    tolerance = 1e-5 if expected["is_float32"] else 1e-9
    size = abs(numbers).mean() if numbers.size else 0
    np.testing.assert_allclose(found.drop(columns=labels.columns).to_numpy(float), numbers, tolerance, tolerance * size)
