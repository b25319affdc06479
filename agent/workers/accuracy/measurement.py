"""The process that measures: ``python -m agent.workers.accuracy.measurement``.

It reads an ``AccuracyRequest`` and writes an ``AccuracyReply``. It is confined to reading the data set, and the model's
worker gets only the inputs of the held-out rows, never their targets. Standard error is the model's log.
"""

import os
import sys
from collections.abc import Sequence
from pathlib import Path

# OpenBLAS starts threads when numpy is imported; Landlock would not confine them.
os.environ |= {"OPENBLAS_NUM_THREADS": "1", "OMP_NUM_THREADS": "1"}

from agent.drivers.datasets.data_format_detection import paths_read
from agent.drivers.processes.blocking_channel import exit_with_parent
from agent.foundation.errors import AtollError
from agent.logic.serving.model_signature import LANGUAGE
from agent.logic.training.trainer_messages import LocalData
from agent.wire.accuracy_messages import AccuracyReply, AccuracyRequest
from agent.wire.catalog_documents import Rollout
from agent.wire.messagepack_codec import pack, unpack
from agent.workers.accuracy.answers import Prediction, count_right, prediction_reader
from agent.workers.accuracy.errors import RowFailed, Unmeasurable
from agent.workers.accuracy.held_out_rows import HeldOutRows
from agent.workers.accuracy.model_link import ModelLink
from agent.workers.accuracy.row_requests import answer_keys, question_for, text_columns
from agent.workers.data.persons import is_enough
from agent.workers.sandbox.library_aborts import report_aborts_with
from agent.workers.sandbox.sandbox import confine

ROWS_MAX = 2000
"""Enough for an accuracy within one percentage point."""
TEXTS_MAX = 200
"""Most rows for a language model, which takes seconds for each row."""
FAILED_FIRST_MAX = 20
"""If this many rows fail before any is answered, the other rows would fail too."""
LOGGED_MAX = 3
NICENESS = 19


def measure(data: LocalData, terms: Rollout, models: Sequence[ModelLink]) -> AccuracyReply:
    """Ask the model about the held-out rows; ``models``: as for ``question_for``.

    Raises:
        Unmeasurable: they do not fit together.
        ConfigError: the data cannot be read.
    """
    rows = HeldOutRows(data, terms.target, text_columns(models[0], terms.inputs))
    ask = question_for(models, rows, terms.inputs)
    chosen = rows.chosen(TEXTS_MAX if models[0].signature.platform == LANGUAGE else ROWS_MAX)
    if not chosen:
        raise Unmeasurable(f"no held-out row has a value in {terms.target!r}")
    if not is_enough(data.minimum, chosen, rows.persons):
        raise Unmeasurable("it would be measured on less data than privacy.rows_min or privacy.persons_min allows")
    expected = [*map(rows.expected, chosen)]
    read = prediction_reader(expected, terms.answer_field, answer_keys(models[0], rows.target))
    predictions: list[Prediction] = []
    failed = 0
    for row in chosen:
        try:
            predictions.append(read(ask(row)))
        except RowFailed as error:
            predictions.append(None)
            failed += 1
            if failed <= LOGGED_MAX:
                print(f"a held-out row has failed: {error}", file=sys.stderr)  # noqa: T201 - into the log
            if failed == len(predictions) == min(FAILED_FIRST_MAX, len(chosen)):
                raise Unmeasurable("it responds to the rows with errors") from None
    right = count_right(predictions, expected, terms.classes)
    return AccuracyReply(len(chosen), right, failed)


def main() -> None:
    """Answer the request."""
    exit_with_parent()
    os.nice(NICENESS)
    request = unpack(AccuracyRequest, sys.stdin.buffer.read())
    models = [*map(ModelLink, request.workers)]
    report_aborts_with(lambda error: _write(_unreadable(error)))
    try:
        confine(read=paths_read(Path(request.path)), memory_bytes=request.memory_bytes or None)
        data = LocalData(
            request.path, request.query, request.holdout, minimum=request.minimum, notation=request.notation
        )
        reply = measure(data, request.terms, models)
    except Unmeasurable as error:
        reply = AccuracyReply(problem=str(error))
    except (AtollError, OSError, MemoryError) as error:
        reply = _unreadable(error)
    _write(reply)


def _unreadable(error: Exception) -> AccuracyReply:
    """Log the error, and return a reply without its text, which may have cells."""
    print(f"the held-out rows cannot be read: {error}", file=sys.stderr, flush=True)  # noqa: T201 - into the log
    return AccuracyReply(problem="the data cannot be read")


def _write(reply: AccuracyReply) -> None:
    sys.stdout.buffer.write(pack(reply))
    sys.stdout.buffer.flush()


if __name__ == "__main__":
    main()
