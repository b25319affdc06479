"""Messages between the control process and ``agent.workers.accuracy``, which measures a model's accuracy."""

from typing import Annotated

from agent.foundation.frozen_struct import Struct
from agent.wire.catalog_documents import Rollout
from agent.wire.data_minimum import NO_MINIMUM, Minimum
from agent.wire.data_report import NotationBits
from agent.wire.membership_records import Counter
from agent.wire.messagepack_codec import AtMost
from agent.wire.worker_messages import ModelLoaded


class AskedWorker(Struct):
    """A worker that has loaded a model, and inherited descriptors with which to ask it in the gateway's place."""

    loaded: ModelLoaded
    doorbell: Counter
    memory: Counter


class AccuracyRequest(Struct):
    """The process's standard input."""

    path: str
    query: Annotated[str, AtMost(10_000)]
    holdout: float
    """``path``, ``query`` and ``holdout`` are as in ``LocalData``."""
    memory_bytes: Counter
    terms: Rollout
    workers: tuple[AskedWorker, ...]
    minimum: Minimum = NO_MINIMUM
    notation: NotationBits = 0


class AccuracyReply(Struct):
    """Its standard output. Nothing in it comes from the data but these counts; details go to the model's log."""

    rows: Counter = 0
    right: Counter = 0
    failed: Counter = 0
    """Rows that the model has answered with an error; they count as wrong."""
    problem: str = ""
    """Why nothing was measured."""
