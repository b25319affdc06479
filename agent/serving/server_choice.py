"""Chooses among the servers of an upstream for the requests of one model, and says which servers are down."""

import math
from collections.abc import Collection, Hashable, Iterable
from dataclasses import dataclass
from typing import Final, Generic, TypeVar

from agent.serving.outlier_detection import WARM_UP_S, Attempt, OutlierDetection
from agent.serving.request_endings import Ending

PATIENCE_S_MIN: Final = 1.5
"""Half of the gateway's, so that a late request tries another server before it tries another site."""
UNTRIED: Final = "; it has had no request for minutes, so it may have recovered"

S = TypeVar("S", bound=Hashable)


@dataclass(slots=True)
class ServerState:
    """What is known of one server."""

    fault: str | None = None
    """Why its last check failed; empty if it passed; None before the first check."""
    lacks_model: bool = False
    """Whether its last list of models was without this one."""
    running: int = 0
    taken_at: float = -math.inf


class ServerChoice(Generic[S]):
    """The servers that the operator's URLs lead to."""

    def __init__(self) -> None:
        """Begin without servers."""
        self.by_url: dict[S, tuple[S, ...]] = {}
        self.states: dict[S, ServerState] = {}
        """Also of servers that are no longer listed, until their requests have ended."""
        self.listed: dict[S, ServerState] = {}
        self.health = OutlierDetection[S](PATIENCE_S_MIN)

    def configure(self, urls: Iterable[S]) -> None:
        """Use these URLs from now on. A new one is a single server until it is resolved."""
        self.by_url = {url: self.by_url.get(url, (url,)) for url in urls}
        self._list()

    def resolved(self, url: S, servers: Iterable[S]) -> None:
        """Take the servers that a URL now leads to."""
        if url in self.by_url:
            self.by_url[url] = tuple(servers)
            self._list()

    def _list(self) -> None:
        self.listed = {one: self.states.get(one, ServerState()) for some in self.by_url.values() for one in some}
        self.states = {one: state for one, state in self.states.items() if state.running} | self.listed

    def checked(self, server: S, fault: str, *, lacks_model: bool = False) -> None:
        """Take the result of asking a server for its models."""
        if (state := self.states.get(server)) is None:
            return
        if state.fault and not fault:  # it is back
            self.health.forget(server)
        state.fault, state.lacks_model = fault, lacks_model or (state.lacks_model and bool(fault))

    @property
    def is_checking(self) -> bool:
        """Whether a server awaits its first check."""
        return any(state.fault is None for state in self.listed.values())

    def usable(self, tried: Collection[S] = ()) -> list[S]:
        """Return the servers that list the model. The others might answer with another model, as llama.cpp does."""
        return [one for one, state in self.listed.items() if state.fault == "" and one not in tried]

    def take(
        self, earlier: tuple[Attempt[S], ...], now: float, application: str = "", *, is_stream: bool = False
    ) -> Attempt[S] | None:
        """Count a request at the least busy server that is not set aside; equally busy ones take turns.

        ``earlier``: the request's attempts so far. An only server is always tried.
        """

        def rank(server: S) -> tuple[bool, int, float]:
            state = self.states[server]
            is_last = self.health.rest_s(server, now, application) > 0
            if earlier:
                is_last = self.health.is_out(server, application)
            return is_last, state.running, state.taken_at

        is_only = len(self.listed) == 1 and not earlier
        servers = self.listed if is_only else self.usable([attempt.host for attempt in earlier])
        found = min(servers, key=rank, default=None)
        if found is None:
            return None
        return self._begin(found, application, now, earlier, is_stream=is_stream)

    def take_hedge(self, late: Attempt[S], deadline: float, now: float) -> Attempt[S] | None:
        """Count a copy of a request at a second server, if the first is late and a healthy one is left."""
        earlier = (*late.earlier, late)
        others = self.usable([attempt.host for attempt in earlier])
        if all(self.health.is_out(server, late.application) for server in others):
            return None
        if not self.health.take_hedge(late, deadline, now):
            return None
        return self.take(earlier, now, late.application, is_stream=late.is_stream)

    def take_trials(self, answered: Attempt[S], now: float) -> list[tuple[Attempt[S], float]]:
        """Count a copy of an answered request at each server whose trial is due; also return how long it may take."""
        allowed_s = dict.fromkeys(self.health.cold_hosts(answered.earlier, now), WARM_UP_S)
        for server in self.health.due(now, is_stream=answered.is_stream):
            if server in self.usable([attempt.host for attempt in (*answered.earlier, answered)]):
                allowed_s[server] = self.health.start_copy(server, now - answered.begun_at, now)
        return [
            (self._begin(server, answered.application, now, (), is_stream=answered.is_stream), seconds)
            for server, seconds in allowed_s.items()
            if server in self.listed
        ]

    def _begin(
        self, server: S, application: str, now: float, earlier: tuple[Attempt[S], ...], *, is_stream: bool
    ) -> Attempt[S]:
        self.states[server].running += 1
        self.states[server].taken_at = now
        return self.health.begin(server, application, now, earlier, is_stream=is_stream)

    def give_back(
        self, attempt: Attempt[S], ending: Ending, now: float, why: str = "", *, is_grave: bool = False
    ) -> None:
        """End a request; arguments as for ``OutlierDetection.end``."""
        self.health.end(attempt, ending, now, why, is_grave=is_grave)
        state = self.states[attempt.host]
        state.running -= 1
        if not state.running and attempt.host not in self.listed:  # it was removed, so its checks must end
            del self.states[attempt.host]

    def down(self, now: float) -> dict[S, str]:
        """Return why servers are down. A server that only lacks the model is not: it is there for other models."""
        failures = {}
        for outlier in self.health.outliers(now):
            if not outlier.is_excused:  # if all servers fail, the gateway shows the model as failing
                failures[outlier.host] = outlier.why + (UNTRIED if outlier.is_outdated else "")
        return {
            server: state.fault or failures[server]
            for server, state in self.listed.items()
            if not state.lacks_model and (state.fault or server in failures)
        }
