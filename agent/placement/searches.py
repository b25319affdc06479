"""The searches of one site (``host_search``): for the requests that wait there, and for the models it coordinates."""

from collections.abc import Callable
from itertools import islice
from typing import Final

from agent.foundation.ids import SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.placement.copy_count import CopyCount
from agent.placement.events import Emit, Send
from agent.placement.host_search import ASK_AGAIN_S, HostSearch
from agent.placement.surroundings import Label, Surroundings
from agent.wire.placement_messages import REASON_CHARS_MAX, NoHostFound

SEARCHES_MAX: Final = 1024
"""More than the requests that a gateway lets wait."""
AWAITED_S: Final = 5.0
"""A search outlasts its request by so long, so that a client with a short deadline finds a copy when it tries again."""
UNREACHED_S: Final = 3.0
"""If a copy exists and requests still wait after this time, the gateway cannot reach it."""
MISSING_S: Final = 1.0
"""Before a missing copy is replaced: a site that changes its version, for one, claims its copy again."""
RETRY_S: Final = 10.0
"""The pause after no site has taken a missing copy."""
REASONS_SHOWN: Final = 3

_Key = tuple[str, Label | None]
"""A model, and the label of the requests that wait; None for ``replicas_min``."""


class Searches:
    """Begins, continues and ends the searches."""

    def __init__(self, surroundings: Surroundings, count_of: Callable[[str, float], CopyCount], emit: Emit) -> None:
        self._surroundings = surroundings
        self._count_of = count_of
        self._emit = emit
        self._searches: dict[_Key, HostSearch] = {}
        self._awaited_at: dict[_Key, float] = {}
        self.failures: dict[str, tuple[str, float]] = {}
        """By model: why the last round found no site, and when."""

    def note_awaited(self, model: str, label: Label, now: float) -> None:
        """A request waits for a copy."""
        key = model, label
        if key not in self._searches:
            if len(self._awaited_at) >= SEARCHES_MAX:
                return
            delay_s = UNREACHED_S if self._is_served(model, label) else 0.0
            self._searches[key] = HostSearch(model, now + delay_s, is_awaited=True)
        self._awaited_at[key] = now

    def check_minimum(self, now: float) -> None:
        """Begin a search for each coordinated model that has too few copies."""
        for model in self._surroundings.coordinated():
            is_unsought = model in self._surroundings.terms and (model, None) not in self._searches
            if is_unsought and self._lacks_copies(model, now):
                self._searches[model, None] = HostSearch(model, now + MISSING_S, is_awaited=False)

    def wake_at(self) -> float:
        """When the next call is due."""
        return min((search.due_at for search in self._searches.values()), default=NEVER)

    def ask_due(self, now: float) -> None:
        """Make the calls that are due, and end the searches that are no longer needed."""
        for key, search in list(self._searches.items()):
            if now < search.due_at:
                continue
            if not self._is_needed(key, now):
                self._end(key)
                continue
            if not search.is_in_round:
                search.begin_round(self._list_hosts(*key, now))
            if search.is_in_round:
                self._emit(search.ask())
            else:
                self._fail(key, now)

    def answered(self, sent: Send, reply: object, now: float) -> None:
        """Take a site's answer."""
        key, search = next(pair for pair in self._searches.items() if pair[1].asked is sent)
        model, label = key
        if model not in self._surroundings.terms:
            self._end(key)
        elif search.answered(reply, now):
            self.failures.pop(model, None)
            if label is None:  # from now on, the site's claims show whether its copy arrives
                self._count_of(model, now).promise(sent.site, now)
                self._searches[key] = HostSearch(model, now, is_awaited=False)
        elif not search.is_in_round:
            self._fail(key, now)

    def _is_needed(self, key: _Key, now: float) -> bool:
        model, label = key
        if model not in self._surroundings.terms:
            return False
        if label is None:
            return model in self._surroundings.coordinated() and self._lacks_copies(model, now)
        if self._is_served(model, label):  # the gateway reports a waiting request every second
            return now - self._awaited_at[key] < UNREACHED_S / 2
        return now - self._awaited_at[key] < AWAITED_S

    def _is_served(self, model: str, label: Label) -> bool:
        surroundings = self._surroundings
        is_here = surroundings.me in surroundings.holders(model) and surroundings.allows(label, surroundings.me)
        return is_here or surroundings.nearest_copy(model, label) is not None

    def _lacks_copies(self, model: str, now: float) -> bool:
        replicas_min = self._surroundings.terms[model].replicas_min
        if len(self._surroundings.holders(model)) >= replicas_min:
            return False
        return self._count_of(model, now).copies < replicas_min

    def _list_hosts(self, model: str, label: Label | None, now: float) -> list[SiteId]:
        surroundings = self._surroundings
        hosts = list(surroundings.hosts(model, label or ()))
        if label is None:
            count = self._count_of(model, now)
            return [site for site in hosts if not count.has(site)]
        nearest = [neighbor.site for neighbor in surroundings.neighbors(model, label)]
        if surroundings.me in hosts and (not surroundings.is_metered or surroundings.has_files(model)):
            nearest.insert(0, surroundings.me)
        holders = surroundings.holders(model)
        return [site for site in dict.fromkeys((*nearest, *hosts)) if site not in holders]

    def _fail(self, key: _Key, now: float) -> None:
        model, label = key
        search = self._searches[key]
        refusals = islice(search.refusals.items(), REASONS_SHOWN)
        reasons = [f"at {self._surroundings.name_of(site)}, {answer.reason}" for site, answer in refusals]
        if (others := len(search.refusals) - REASONS_SHOWN) > 0:
            reasons.append(f"{others} more have declined")
        reason = "; ".join(reasons)[:REASON_CHARS_MAX] or "no further site that may have it is running"
        self.failures[model] = reason, now
        search.due_at = now + (RETRY_S if label is None else ASK_AGAIN_S)
        if label is not None:
            self._emit(NoHostFound(model, label, reason, search.is_hopeless))
            if search.is_hopeless:
                self._end(key)

    def _end(self, key: _Key) -> None:
        del self._searches[key]
        self._awaited_at.pop(key, None)
