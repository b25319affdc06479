"""Chooses among the servers of an upstream for the requests of one model, and says which servers are down."""

import math
from collections.abc import Collection, Hashable, Iterable
from dataclasses import dataclass
from typing import Final, Generic, TypeVar

REST_S: Final = 5.0
"""After a server has failed a request, other servers are preferred for this long, even if it lists the model."""
DOUBT_S: Final = 60.0
"""A server that has failed a request counts as down for this long, unless it answers one or comes back from an outage.
"""

S = TypeVar("S", bound=Hashable)


@dataclass(slots=True)
class ServerState:
    """What is known of one server."""

    fault: str | None = None
    """Why its last check failed; empty if it passed; None before the first check."""
    lacks_model: bool = False
    """Whether its last list of models was without this one."""
    failure: str = ""
    """How it has failed a request, at ``failed_at``."""
    failed_at: float = -math.inf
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
            state.failed_at = -math.inf
        state.fault, state.lacks_model = fault, lacks_model or (state.lacks_model and bool(fault))

    @property
    def is_checking(self) -> bool:
        """Whether a server awaits its first check."""
        return any(state.fault is None for state in self.listed.values())

    def usable(self, tried: Collection[S] = ()) -> list[S]:
        """Return the servers that list the model. The others might answer with another model, as llama.cpp does."""
        return [one for one, state in self.listed.items() if state.fault == "" and one not in tried]

    def take(self, tried: Collection[S], now: float) -> S | None:
        """Count a request at the least busy server; equally busy ones take turns. An only server is always tried."""

        def rank(server: S) -> tuple[bool, int, float]:
            state = self.states[server]
            return now < state.failed_at + REST_S, state.running, state.taken_at

        is_only = len(self.listed) == 1 and not tried
        found = min(self.listed if is_only else self.usable(tried), key=rank, default=None)
        if found is not None:
            self.states[found].running += 1
            self.states[found].taken_at = now
        return found

    def give_back(self, server: S, failure: str | None, now: float) -> None:
        """End a request. ``failure``: empty if the server has answered; None if the request says nothing about it."""
        state = self.states[server]
        state.running -= 1
        if failure is not None:
            state.failure, state.failed_at = failure, now if failure else -math.inf
        if not state.running and server not in self.listed:  # it was removed, so its checks must end
            del self.states[server]

    def down(self, now: float) -> dict[S, str]:
        """Return why servers are down. A server that only lacks the model is not: it is there for other models."""
        return {
            one: state.fault or state.failure
            for one, state in self.listed.items()
            if not state.lacks_model and (state.fault or now < state.failed_at + DOUBT_S)
        }
