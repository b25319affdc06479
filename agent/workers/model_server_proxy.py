"""The process that lets the site answer with a model of another server on its machine or network.

``python -m agent.workers.model_server_proxy --channel-fd N --url URL`` is started by the control process, one for each such
model. It speaks the model workers' protocol, so the gateway treats the model like any other. The file of the model is the text
``UPSTREAM/MODEL``. No foreign code runs here, so unlike the other workers the process may use the network.

Whenever the server begins or ceases to have the model, the control process is told, and other sites with it.
"""

import argparse
import hashlib
import os
import socket
import sys
import threading
import traceback
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

# OpenBLAS starts threads when numpy is imported.
os.environ |= {"OPENBLAS_NUM_THREADS": "1", "OMP_NUM_THREADS": "1"}

from agent.drivers.blocking_channel import BlockingChannel, exit_with_parent
from agent.drivers.model_server_client import ModelServer
from agent.drivers.shared_memory import SharedSlots
from agent.foundation.errors import AtollError, Malformed, Unreachable
from agent.serving.language_model_interface import SERVER_MODEL, UPSTREAM, language_signature
from agent.wire.limits import UPSTREAM_CHARS_MAX
from agent.wire.worker_messages import (
    FROM_WORKER,
    TO_WORKER,
    AttachGateway,
    LivenessCheck,
    LoadModel,
    ModelLoaded,
    ModelRefused,
    Pong,
    WorkerReady,
)
from agent.workers.inference_request_state import GatewayConnection
from agent.workers.model_server_requests import ServerRequests

CHECK_EVERY_S: Final = 10.0
"""Interval of checks while the server has the model. Few suffice: requests that fail are noticed at once."""
RETRY_EVERY_S: Final = 1.0
"""Interval of checks while it has not."""
ASSUMED_US: Final = 2_000_000
"""Assumed run time of a standard request (``serving.token_cost``) before the first one. It is not measured at the start, because
the server might unload another model for that."""
REASON_CHARS_MAX: Final = 1000


class ModelServerWorker:
    """Handles the control process's messages, while other threads pass requests on."""

    def __init__(self, channel: BlockingChannel, server: ModelServer) -> None:
        """``server``: answers all requests."""
        self._channel, self._server = channel, server
        self._requests: ServerRequests | None = None
        self._links: list[GatewayConnection] = []
        """Connections to the gateway that were made before the model was known."""
        self._has_failed = threading.Event()

    def run(self) -> None:
        """Serve until the control process closes the channel."""
        while (frame := self._channel.receive()) is not None:
            data, descriptors = frame
            match message := TO_WORKER.unpack(data):
                case LivenessCheck():
                    self._channel.send(FROM_WORKER.pack(Pong()))
                case LoadModel():
                    self._load(message, descriptors[0])
                case AttachGateway():
                    doorbell, memory, *calls = descriptors
                    for one in calls:  # for code, which calls other models
                        os.close(one)
                    slots = SharedSlots(memory)
                    slots.runners = 1
                    self._links.append(
                        GatewayConnection(socket.socket(fileno=doorbell), slots, listeners=1)
                    )
                    self._serve_links()
                case _:
                    raise Malformed(f"{type(message).__name__} for a process that runs one model")

    def _load(self, message: LoadModel, descriptor: int) -> None:
        content = os.pread(descriptor, UPSTREAM_CHARS_MAX, 0)
        os.close(descriptor)
        if hashlib.sha256(content).digest() != message.sha256:
            raise Malformed("the model's bytes are not those of its digest")
        upstream, _, model = content.decode().partition("/")
        signature = language_signature(
            message.name, message.version, ((UPSTREAM, upstream), (SERVER_MODEL, model))
        )
        self._requests = ServerRequests(
            self._server, model, signature, message.site, self._has_failed.set
        )
        metadata = signature.metadata().decode()
        loaded = ModelLoaded(message.key, (upstream,), metadata, 0.0, ASSUMED_US)
        _start(partial(self._watch, model, loaded))
        _start(self._requests.watch)
        self._serve_links()

    def _serve_links(self) -> None:
        if self._requests is not None:
            for link in self._links:
                _start(partial(self._requests.serve, link))
            self._links.clear()

    def _watch(self, model: str, loaded: ModelLoaded) -> None:
        """Tell the control process whether the server has the model, and each change."""
        told: ModelLoaded | ModelRefused | None = None
        while True:
            try:
                self._server.require(model)
                found: ModelLoaded | ModelRefused = loaded
            except AtollError as error:
                found = ModelRefused(loaded.key, str(error)[:REASON_CHARS_MAX], is_temporary=True)
            if found != told:
                try:
                    self._channel.send(FROM_WORKER.pack(found))
                except Unreachable:
                    return  # the agent has ended, and so does this process
                told = found
            self._has_failed.wait(CHECK_EVERY_S if found is loaded else RETRY_EVERY_S)
            self._has_failed.clear()


def _start(work: Callable[[], object]) -> None:
    """Do the work in a thread of its own. If it fails unexpectedly, the process ends and is started again."""

    def run() -> None:
        try:
            work()
        except BaseException:  # noqa: BLE001 - nobody else would notice
            traceback.print_exc()
            os._exit(1)

    threading.Thread(target=run, daemon=True).start()


def main(arguments: list[str] | None = None) -> None:
    """Run until the control process closes the channel."""
    parser = argparse.ArgumentParser(prog="python -m agent.workers.model_server_proxy")
    parser.add_argument("--channel-fd", type=int, required=True)
    parser.add_argument("--url", required=True)
    parser.add_argument("--key-file", type=Path)
    parser.add_argument("--key-variable", default="")
    parser.add_argument(
        "--public", action="store_true", help="allow addresses that are not private"
    )
    given = parser.parse_args(arguments)
    exit_with_parent()
    channel = BlockingChannel.from_descriptor(given.channel_fd)
    server = ModelServer(given.url, given.key_file, given.key_variable, given.public)
    try:
        channel.send(FROM_WORKER.pack(WorkerReady(os.getpid(), "model server", "none: not needed")))
        ModelServerWorker(channel, server).run()
    except Unreachable:
        pass  # the agent has ended


if __name__ == "__main__":
    # Skip the interpreter's shutdown: threads may wait for the server.
    main()
    sys.stdout.flush()
    os._exit(0)
