"""Looks up and checks the servers of an upstream, each in a thread of its own, and lends them to requests."""

import hashlib
import math
import threading
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

from agent.drivers.system.open_files import fit_open_files
from agent.features.model_servers.drivers.model_server_client import (
    LIST_TIMEOUT_S,
    LacksModel,
    Listing,
    ModelServer,
    RemoteModel,
    Software,
)
from agent.features.model_servers.logic.server_choice import ServerChoice
from agent.features.model_servers.logic.server_prefixes import find_prefixes
from agent.features.model_servers.workers.cache_owner import CacheOwner
from agent.foundation.errors import AtollError, Unreachable
from agent.logic.serving.outlier_detection import Attempt
from agent.logic.serving.request_endings import Ending
from agent.wire.worker_messages import ModelLoaded, ModelRefused
from agent.wire.worker_settings import LINK_REQUESTS, UPSTREAM_REQUESTS_MAX
from agent.workers.runtime.control_channel import TEXT_CHARS_MAX, refusal, start_thread

CHECK_EVERY_S: Final = 10.0
"""Interval of checks if there is one server, and it has the model. Requests that fail are noticed at once."""
RETRY_EVERY_S: Final = 1.0
"""The interval of checks while a server is down or lacks the model."""
SEVERAL_EVERY_S: Final = 2.0
SILENT_S: Final = 10.0
"""Interval and time-out of checks if there are several servers. Once the checks of a server have failed for
``SILENT_S``, another server takes its requests: llama-server, for one, may keep them forever after SIGTERM."""

Turn = Attempt[ModelServer]
OnSilent = Callable[[ModelServer, float, AtollError], None]
"""Gets a server that stays down while others serve, a recent time, and why its check has failed."""


class ServerPool:
    """The servers of one model; any thread may call it."""

    def __init__(self, urls: Iterable[ModelServer], places: int) -> None:
        """Check nothing before ``watch``. ``places``: the requests that each server handles at once."""
        self._choice = ServerChoice[ModelServer](places)
        self._choice.configure(urls)
        self._lock = threading.RLock()
        self._changed = threading.Condition(self._lock)
        self._watched: dict[ModelServer, threading.Event] = {}
        """The servers that have a thread, which checks at once if its event is set."""
        self.places = places
        self.cache_owner = CacheOwner()
        self._listings: dict[ModelServer, Listing] = {}
        """From each watched server's latest check that has passed."""
        self._model = ""
        self._on_silent: OnSilent = lambda _server, _since, _fault: None

    def watch(self, model: str, on_silent: OnSilent) -> None:
        """Begin the checks."""
        with self._lock:
            self._model, self._on_silent = model, on_silent
            self._follow()

    def use(self, urls: Iterable[ModelServer]) -> None:
        """Send further requests only to these servers."""
        with self._lock:
            self._choice.configure(urls)
            self._follow()

    def take(
        self, earlier: tuple[Turn, ...], application: str, content: Mapping[str, Any], *, is_stream: bool
    ) -> Turn | None:
        """Return a request's turn at a server, which must be given back; None if no server is left."""
        tried = [turn.host for turn in earlier]
        prefixes = find_prefixes(application, content) if self.has_several else []
        with self._lock:
            if self.has_several or tried:
                self._changed.wait_for(lambda: self._choice.usable(tried) or not self._choice.is_checking, SILENT_S)
            return self._choice.take(earlier, time.monotonic(), application, is_stream=is_stream, prefixes=prefixes)

    @property
    def has_several(self) -> bool:
        """Whether there is more than one server."""
        return len(self._choice.listed) > 1

    def listing(self, server: ModelServer) -> Listing | None:
        """Return what a server has last said of itself."""
        return self._listings.get(server)

    def vet(self, server: ModelServer) -> Listing:
        """Make sure that a server may get a request now, and return its listing.

        Ollama is asked each time, because ``ollama cp`` can turn a local model into a cloud model at any moment.

        Raises:
            AtollError: it would pass the request on to a cloud service, or cannot be asked.
        """
        known = self._listings.get(server)
        if known is None:
            return server.require(self._model)
        if known.software is Software.OLLAMA:
            server.require_local(self._model, was_ollama=True)
        return known

    def take_hedge(self, late: Turn, deadline: float) -> Turn | None:
        """As ``ServerChoice.take_hedge``."""
        with self._lock:
            return self._choice.take_hedge(late, deadline, time.monotonic())

    def take_trials(self, answered: Turn) -> list[tuple[Turn, float]]:
        """As ``ServerChoice.take_trials``."""
        with self._lock:
            return self._choice.take_trials(answered, time.monotonic())

    def heard(self, turn: Turn) -> None:
        """Note a piece of an answer."""
        with self._lock:
            self._choice.health.heard(turn, time.monotonic())

    def has_other(self, tried: Collection[ModelServer]) -> bool:
        """Whether a further server has the model."""
        with self._lock:
            return bool(self._choice.usable(tried))

    def note_rejection(self, turn: Turn, why: str) -> bool:
        """As ``ServerChoice.note_rejection``."""
        with self._lock:
            return self._choice.note_rejection(turn, why)

    def give_back(self, turn: Turn, ending: Ending, why: str, *, is_grave: bool = False) -> None:
        """As ``ServerChoice.give_back``; after a grave failure, the server is checked at once."""
        with self._lock:
            self._choice.give_back(turn, ending, time.monotonic(), why, is_grave=is_grave)
            if is_grave and turn.host in self._watched:
                self._watched[turn.host].set()
            if self._choice.health.troubled:
                self._changed.notify_all()

    def _unreachable(self) -> Unreachable:
        """Return the error that tells operators why no server has the model."""
        faults = [state.fault for state in self._choice.listed.values() if state.fault]
        return Unreachable("; ".join(faults) or "no model server answers")

    def next_report(
        self, loaded: ModelLoaded, requests: int, former: ModelLoaded | ModelRefused | None
    ) -> ModelLoaded | ModelRefused:
        """Wait until there is news for the control process. ``requests``: what each server handles at once."""
        with self._lock:
            while (found := self._report(loaded, requests)) is None or found == former:
                self._changed.wait()
            return found

    def _report(self, loaded: ModelLoaded, requests: int) -> ModelLoaded | ModelRefused | None:
        choice = self._choice
        if not choice.usable():
            return None if choice.is_checking else refusal(loaded.key, self._unreachable(), is_temporary=True)
        down = choice.down(time.monotonic()) if len(choice.listed) > 1 else {}
        places_max = fit_open_files(UPSTREAM_REQUESTS_MAX, LINK_REQUESTS)
        others = sorted(server.label for server, state in choice.listed.items() if state.lacks_model)
        return replace(
            loaded,
            requests=min(requests * max(1, len(choice.usable(down))), places_max),
            server_group=hashlib.sha256(" ".join(others).encode()).hexdigest(),
            servers_down=tuple((server.label[:TEXT_CHARS_MAX], why[:TEXT_CHARS_MAX]) for server, why in down.items()),
        )

    def _follow(self) -> None:
        """Start the threads that are missing, and wake those that wait for a change."""
        for server in (*self._choice.by_url, *self._choice.listed):
            if self._model and server not in self._watched:
                self._watched[server] = wake = threading.Event()
                start_thread("server", self._keep_checking, server, wake)
        self._changed.notify_all()

    def _keep_checking(self, server: ModelServer, wake: threading.Event) -> None:
        choice, down_at = self._choice, math.inf
        while True:
            wake.clear()
            if server in choice.by_url:
                with suppress(OSError):  # the name server does not answer, so the known addresses stay
                    found = server.servers()
                    with self._lock:
                        choice.resolved(server, found)
                        self._follow()
            with self._lock:
                is_used, is_several = server in choice.states, len(choice.listed) > 1
                if not is_used and server not in choice.by_url:
                    del self._watched[server]
                    self._listings.pop(server, None)
                    return
            begun = time.monotonic()
            fault = self._check(server, SILENT_S if is_several else LIST_TIMEOUT_S) if is_used else None
            down_at = math.inf if fault is None or isinstance(fault, LacksModel) else min(down_at, begun)
            if fault and down_at <= (since := time.monotonic() - SILENT_S) and self.has_other((server,)):
                self._on_silent(server, since, fault)
            wake.wait(RETRY_EVERY_S if fault else SEVERAL_EVERY_S if is_several else CHECK_EVERY_S)

    def _check(self, server: ModelServer, timeout_s: float) -> AtollError | None:
        fault = None
        try:
            self._listings[server] = server.require(self._model, timeout_s, self._listings.get(server))
        except AtollError as error:
            if isinstance(error, RemoteModel):  # an only server still gets requests, each of which must be vetted
                known = self._listings.get(server)
                self._listings[server] = Listing(known.models if known else (), Software.OLLAMA)
            fault = error
        with self._lock:
            self._choice.checked(server, str(fault or ""), lacks_model=isinstance(fault, LacksModel))
            self._changed.notify_all()
        return fault
