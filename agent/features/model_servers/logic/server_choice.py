"""Chooses among the servers of an upstream for the requests of one model, and says which servers are down."""

import math
from collections import deque
from collections.abc import Collection, Hashable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final, Generic, TypeVar

from agent.features.model_servers.logic.server_prefixes import Match, Prefix, ServerPrefixes
from agent.logic.serving.outlier_detection import WARM_UP_S, Attempt, OutlierDetection
from agent.logic.serving.request_endings import Ending

PATIENCE_S_MIN: Final = 1.5
"""Half of the gateway's, so that a late request tries another server before it tries another site."""
UNTRIED: Final = "; it has had no request for minutes, so it may have recovered"
LOAD_FACTOR_MAX: Final = 2.0
"""A conversation waits at its full server only while that has less than this multiple of the mean load."""
WORTH_WAITING_BYTES: Final = 512
"""A shorter text is read again sooner than a place becomes free."""
LEAD_MAX: Final = 4
STARTS_KEPT: Final = 64
"""A common prefix attracts a server at most ``LEAD_MAX`` more of the last ``STARTS_KEPT`` new conversations than
another server has got. Otherwise one server's cache would have to hold them all."""

S = TypeVar("S", bound=Hashable)


@dataclass(slots=True)
class ServerState:
    """What is known of one server."""

    fault: str | None = None
    """Why its last check failed; empty if it passed; None before the first check."""
    lacks_model: bool = False
    """Whether its last list of models was without this one."""
    is_rejecting: bool = False
    """Whether it has called a request invalid, and has answered none since."""
    applications: list[str] = field(default_factory=list)
    """One for each request that it has."""
    taken_at: float = -math.inf

    @property
    def running(self) -> int:
        """The number of its requests."""
        return len(self.applications)


class ServerChoice(Generic[S]):
    """The servers that the operator's URLs lead to."""

    def __init__(self, places: int = 1) -> None:
        """Begin without servers. ``places``: the requests that each handles at once."""
        self._places = places
        self._prefixes = ServerPrefixes[S]()
        self._starts: deque[S] = deque(maxlen=STARTS_KEPT)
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
        self.listed = {
            server: self.states.get(server, ServerState()) for some in self.by_url.values() for server in some
        }
        self.states = {server: state for server, state in self.states.items() if state.running} | self.listed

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
        return [server for server, state in self.listed.items() if state.fault == "" and server not in tried]

    def take(
        self,
        earlier: tuple[Attempt[S], ...],
        now: float,
        application: str = "",
        *,
        is_stream: bool = False,
        prefixes: Sequence[Prefix] = (),
    ) -> Attempt[S] | None:
        """Count a request at the server that has its conversation, or else at the least busy one.

        Equally busy servers take turns, and those that are set aside come last. An only server is always tried.
        ``earlier``: the request's attempts so far.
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
        if prefixes:
            healthy = [server for server in servers if not self.health.is_out(server, application)]
            if found in healthy:  # otherwise the request is its trial, or no server is healthy
                found = self._follow_prefix(self._prefixes.find(prefixes), sorted(healthy, key=rank), application)
            self._prefixes.add(prefixes, found, set(servers))
        return self._begin(found, application, now, earlier, is_stream=is_stream)

    def _follow_prefix(self, match: Match[S], servers: list[S], application: str) -> S:
        """Return the server that knows most of a prompt and is not too busy; ``servers``: the least busy first."""
        known = {server: match.known_bytes.get(server, 0) for server in servers}
        running = {server: self.states[server].running for server in servers}
        idlest = servers[0]
        if match.is_continued:
            load_max = LOAD_FACTOR_MAX * (sum(running.values()) + 1) / len(servers)
            for server in sorted(servers, key=known.__getitem__, reverse=True):
                may_wait = known[server] - known[idlest] >= WORTH_WAITING_BYTES and running[server] < load_max
                # An application does not wait at a server that only its neighbours have filled.
                may_wait &= application in self.states[server].applications
                if running[server] < self._places or may_wait:
                    return server
            return idlest
        starts = {server: self._starts.count(server) for server in servers if running[server] == running[idlest]}
        starts_max = min(starts.values()) + LEAD_MAX
        candidates = [server for server in starts if starts[server] < starts_max]
        found = max(candidates, key=lambda server: (known[server], -starts[server]))
        self._starts.append(found)
        return found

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
        others = self.usable([attempt.host for attempt in (*answered.earlier, answered)])
        for server in self.health.due(now, is_stream=answered.is_stream):
            # A copy may be rejected only for its form, so a real request must show whether a server still rejects all.
            if server in others and not self.states[server].is_rejecting:
                allowed_s[server] = self.health.start_copy(server, now - answered.begun_at, now)
        return [
            (self._begin(server, answered.application, now, (), is_stream=answered.is_stream), seconds)
            for server, seconds in allowed_s.items()
            if server in self.listed
        ]

    def _begin(
        self, server: S, application: str, now: float, earlier: tuple[Attempt[S], ...], *, is_stream: bool
    ) -> Attempt[S]:
        self.states[server].applications.append(application)
        self.states[server].taken_at = now
        return self.health.begin(server, application, now, earlier, is_stream=is_stream)

    def note_rejection(self, attempt: Attempt[S], why: str) -> bool:
        """Note that a server calls a request invalid; return True if that is in doubt, as it did so last time too."""
        attempt.rejection = why
        state = self.states[attempt.host]
        was_rejecting, state.is_rejecting = state.is_rejecting, True
        return was_rejecting

    def give_back(
        self, attempt: Attempt[S], ending: Ending, now: float, why: str = "", *, is_grave: bool = False
    ) -> None:
        """End a request; arguments as for ``OutlierDetection.end``."""
        self.health.end(attempt, ending, now, why, is_grave=is_grave)
        state = self.states[attempt.host]
        state.applications.remove(attempt.application)
        state.is_rejecting &= not attempt.has_begun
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
