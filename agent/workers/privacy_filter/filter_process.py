"""The gate's process. It is confined and opens no files: it gets descriptors."""

from functools import partial

import numpy as np

from agent.drivers.processes.blocking_channel import BlockingChannel
from agent.logic.training.masking_messages import MaskUpdate
from agent.logic.training.privacy_filter_messages import FROM_GATE, TO_GATE, Released, ReleaseUpdate
from agent.logic.training.trainer_messages import ForkRequest, TrainerReady
from agent.workers.aggregation.training_request_loop import serve_requests
from agent.workers.privacy_filter.release import PROTECTION, release
from agent.workers.sandbox.sandbox import confine


def answer(message: object, descriptors: list[int], threads: int = 1) -> object:
    """Return the reply to ``message``.

    Raises:
        AtollError: the request failed, and nothing that it has written may leave.
    """
    match message:
        case ReleaseUpdate():
            release(message, *descriptors, threads=threads)
            return Released()
        case MaskUpdate():
            PROTECTION.mask_update(message, descriptors)
            return Released()
        case _:
            raise AssertionError(type(message).__name__)


def run(channel: BlockingChannel, wanted: ForkRequest) -> None:
    """Confine the process, then serve ``channel`` until it closes; called after the fork."""
    sandbox = confine(read=(), memory_bytes=wanted.memory_bytes or None)
    channel.send(FROM_GATE.pack(TrainerReady(f"numpy {np.__version__}", sandbox)))
    serve_requests(channel, TO_GATE, FROM_GATE, partial(answer, threads=wanted.threads))
