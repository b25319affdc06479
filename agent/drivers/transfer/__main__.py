"""Runs the transfer process: a thread for each stream that its parent starts, until the parent closes the channel."""

import contextlib
import logging
import os
import socket
import threading
from typing import Final

import agent
from agent.drivers.processes.blocking_channel import BlockingChannel, exit_with_parent, inherited_descriptor
from agent.drivers.transfer.coding import Decoder
from agent.drivers.transfer.receiving import Receiver
from agent.drivers.transfer.sending import Sender
from agent.drivers.transfer.stream_socket import secure
from agent.foundation.errors import AtollError
from agent.wire.internal.transfers import (
    FROM_TRANSFERS,
    TO_TRANSFERS,
    StartReceiving,
    StartSending,
    StreamFailed,
    TransfersReady,
)

NICENESS: Final = 10
"""Requests come first, but a busy site still gives a tenth of a core to its transfers."""
REASON_CHARS_MAX: Final = 500


def run_stream(start: StartSending | StartReceiving, descriptors: list[int]) -> None:
    """Run one stream to its end, and close its descriptors."""
    with contextlib.ExitStack() as stack:
        # Closed last: the parent takes that as the sign that nothing is written any more.
        parent = stack.enter_context(contextlib.closing(BlockingChannel.from_descriptor(descriptors[0])))
        connection = stack.enter_context(socket.socket(fileno=descriptors[1]))
        for descriptor in descriptors[2:]:
            stack.callback(os.close, descriptor)
        try:
            is_sender = isinstance(start, StartSending)
            link = stack.enter_context(secure(connection, start.identity_dir, start.peer, is_sender=is_sender))
            if isinstance(start, StartSending):
                Sender(link, parent, start.blob).run()
            else:
                decoder = Decoder(start.blob, start.offer)
                stack.callback(decoder.close)
                Receiver(link, parent, start.blob, descriptors[2], decoder).run()
        except (AtollError, OSError) as error:
            with contextlib.suppress(AtollError):
                parent.send(FROM_TRANSFERS.pack(StreamFailed((str(error) or type(error).__name__)[:REASON_CHARS_MAX])))


def _yield_to_requests() -> None:
    """Threads inherit this. One of the batch class does not interrupt a running request when its data arrives."""
    with contextlib.suppress(OSError):
        os.nice(NICENESS)
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


def main() -> None:
    """Serve the parent."""
    channel = BlockingChannel.from_descriptor(inherited_descriptor())
    exit_with_parent()
    logging.basicConfig(level=logging.INFO, format="transfers: %(levelname)s: %(message)s")
    _yield_to_requests()
    with contextlib.suppress(AtollError):  # the parent has ended
        channel.send(FROM_TRANSFERS.pack(TransfersReady(agent.__version__)))
        while (frame := channel.receive()) is not None:
            threading.Thread(target=run_stream, args=(TO_TRANSFERS.unpack(frame[0]), frame[1]), daemon=True).start()


if __name__ == "__main__":
    main()
    os._exit(0)  # does not wait for threads
