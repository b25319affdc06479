"""The process that lets the site answer with a model of another server on its machine or network.

``python -m agent.features.model_servers.workers.model_server_proxy --channel-fd N`` is started by the control process,
one for each such model. It speaks the model workers' protocol, so the gateway treats the model like any other. The file
of the model is the text ``UPSTREAM/MODEL``. No foreign code runs here, so unlike the other workers the process may use
the network.

Whenever a server begins or ceases to have the model, the control process is told. Other sites hear if none has it.
"""

import os
import sys
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path
from typing import Final

# OpenBLAS starts threads when numpy is imported.
os.environ |= {"OPENBLAS_NUM_THREADS": "1", "OMP_NUM_THREADS": "1"}

from agent.drivers.processes.blocking_channel import BlockingChannel, exit_with_parent, inherited_descriptor
from agent.drivers.system.open_files import raise_open_files
from agent.features.model_servers.drivers.model_server_client import ModelServer
from agent.features.model_servers.workers.model_server_requests import ServerRequests
from agent.features.model_servers.workers.server_pool import ServerPool
from agent.logic.serving.language_interface import SERVER_MODEL, UPSTREAM, language_signature
from agent.wire.limits import UPSTREAM_CHARS_MAX
from agent.wire.worker_messages import AttachGateway, LoadModel, ModelLoaded, ModelRefused
from agent.wire.worker_settings import DEFAULT_TIMEOUTS, ServerTimeouts, UpstreamSettings
from agent.workers.runtime.control_channel import ControlChannel, start_thread, unexpected
from agent.workers.runtime.model_files import Source

ASSUMED_US: Final = 2_000_000
"""Assumed run time of a standard request (``serving.token_cost``) before the first one. It is not measured at
the start, because the server might unload another model for that.
"""


class ModelServerWorker:
    """Handles the control process's messages, while other threads pass requests on."""

    def __init__(self, control: ControlChannel, urls: Iterable[ModelServer], requests: int = 1) -> None:
        """``urls`` lead to the servers, each of which handles ``requests`` at once."""
        self._control, self._requests_each = control, requests
        self.pool = ServerPool(urls, requests)
        self._requests: ServerRequests | None = None
        self._timeouts = DEFAULT_TIMEOUTS
        self._links: list[list[int]] = []
        """Descriptors of the connections to the gateway that were made before the model was known."""

    def set_timeouts(self, timeouts: ServerTimeouts) -> None:
        """Use these from now on."""
        self._timeouts = timeouts
        if self._requests is not None:
            self._requests.watch.timeouts = timeouts

    def run(self) -> None:
        """Serve until the control process closes the channel."""
        for message, descriptors in self._control.messages():
            match message:
                case LoadModel():
                    self._load(message, descriptors)
                    self.set_timeouts(self._timeouts)
                case AttachGateway():
                    self._links.append(descriptors)
                case _:
                    raise unexpected(message)
            while self._requests is not None and self._links:
                self._requests.loop.attach(self._links.pop())

    def _load(self, message: LoadModel, descriptors: list[int]) -> None:
        with closing(Source.from_message(message, descriptors)) as source:
            content = source.read(UPSTREAM_CHARS_MAX)
        upstream, _, model = content.decode().partition("/")
        signature = language_signature(message.name, message.version, ((UPSTREAM, upstream), (SERVER_MODEL, model)))
        self._requests = ServerRequests(self.pool, model, signature, message.site)
        metadata = signature.metadata().decode()
        loaded = ModelLoaded(message.key, (upstream,), metadata, ASSUMED_US)
        self.pool.watch(model, self._requests.watch.end_silent)
        start_thread("reports", self._report, loaded)
        self._requests.start()

    def _report(self, loaded: ModelLoaded) -> None:
        """Tell the control process whether a server has the model, and each change."""
        found: ModelLoaded | ModelRefused | None = None
        while True:
            found = self.pool.next_report(loaded, self._requests_each, found)
            if not self._control.send(found):
                return  # the agent has ended, and so does this process


def _urls(settings: UpstreamSettings) -> list[ModelServer]:
    key_file = Path(settings.key_file) if settings.key_file else None
    urls = (settings.url, *settings.more_urls)
    return [
        ModelServer(
            url, key_file, settings.key_variable, settings.is_public, allows_plain_http=settings.allows_plain_http
        )
        for url in urls
    ]


def main() -> None:
    """Run until the control process closes the channel."""
    exit_with_parent()
    raise_open_files()
    control = ControlChannel(BlockingChannel.from_descriptor(inherited_descriptor()))
    given = control.settings(UpstreamSettings)
    worker = ModelServerWorker(control, _urls(given), given.requests)
    worker.set_timeouts(given.timeouts)
    worker.pool.cache_owner.is_shared = given.is_cache_shared
    worker.pool.cache_owner.folder = Path(given.owners_folder)

    def apply(settings: UpstreamSettings) -> None:
        worker.pool.use(_urls(settings))
        worker.set_timeouts(settings.timeouts)
        worker.pool.cache_owner.is_shared = settings.is_cache_shared

    control.follow(given, apply)
    control.send_ready("model server", "none: not needed")
    worker.run()


if __name__ == "__main__":
    # Skip the interpreter's shutdown: threads may wait for the server.
    main()
    sys.stdout.flush()
    os._exit(0)
