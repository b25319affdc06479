"""The searches of one site (``host_search``): for the requests that wait there, and for the models it coordinates."""

from collections.abc import Callable
from itertools import islice
from typing import Final

from agent.features.demand.logic.environment import Environment, Label
from agent.features.demand.logic.events import Emit, Send
from agent.features.demand.logic.host_search import ASK_AGAIN_S, HostSearch
from agent.features.demand.logic.replica_count import ReplicaCount
from agent.foundation.ids import SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.wire.placement_messages import REASON_CHARS_MAX, HostFound, NoHostFound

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
CHECK_S: Final = 60.0
"""How often a coordinator checks that a model without copies would get one; ``RETRY_S`` while it would not."""
REASONS_SHOWN: Final = 3
NO_HOST: Final = "its deployment selects no further site that is running and may serve it"

_Key = tuple[str, Label | None]
"""A model, and the label of the requests that wait; None for ``replicas_min``."""


class Searches:
    """Begins, continues and ends the searches."""

    def __init__(self, surroundings: Environment, count_of: Callable[[str, float], ReplicaCount], emit: Emit) -> None:
        self._surroundings = surroundings
        self._count_of = count_of
        self._emit = emit
        self._searches: dict[_Key, HostSearch] = {}
        self._awaited_at: dict[_Key, float] = {}
        self.failures: dict[str, tuple[str, float]] = {}
        """By model: why the last round found no site, and when."""
        self._failed_labels: dict[str, Label | None] = {}
        self.unplaced: set[str] = set()
        """The coordinated models that all sites have refused."""
        self._checked_at: dict[str, float] = {}

    def note_awaited(self, model: str, label: Label, now: float, *, is_check: bool = False) -> None:
        """A request waits for a copy; with ``is_check``, somebody only asks whether it would get one."""
        key = model, label
        if key not in self._searches:
            if len(self._awaited_at) >= SEARCHES_MAX:
                return
            delay_s = UNREACHED_S if self._is_served(model, label) else 0.0
            self._searches[key] = HostSearch(model, now + delay_s, is_awaited=True, is_check=is_check)
        elif is_check and not self._searches[key].is_check:
            return
        self._searches[key].is_check = is_check
        self._awaited_at[key] = now

    def check_coordinated(self, now: float) -> None:
        """Begin a search for each coordinated model that has too few copies, and a check for each that has none."""
        surroundings = self._surroundings
        checked_before = self._checked_at
        self._checked_at = {}
        lacking = set()
        for model in filter(surroundings.terms.__contains__, surroundings.coordinated()):
            if self._lacks_copies(model, now):
                lacking.add(model)
                self._searches.setdefault((model, None), HostSearch(model, now + MISSING_S, is_awaited=False))
            elif not (surroundings.terms[model].replicas_min or surroundings.holders(model)):
                lacking.add(model)
                self._checked_at[model] = checked_before.get(model, -NEVER)
                if now >= self._checked_at[model] + (RETRY_S if model in self.unplaced else CHECK_S):
                    self._checked_at[model] = now
                    self.note_awaited(model, (), now, is_check=True)
        self.unplaced &= lacking
        self.failures = {model: failure for model, failure in self.failures.items() if self._still_fails(model, now)}
        self._failed_labels = {model: self._failed_labels[model] for model in self.failures}

    def _still_fails(self, model: str, now: float) -> bool:
        """A copy may have recovered, or come without a search."""
        label = self._failed_labels[model]
        return self._lacks_copies(model, now) if label is None else not self._is_served(model, label)

    def is_searching(self, model: str) -> bool:
        """Whether the sites are being asked on behalf of requests without a label."""
        return (model, ()) in self._searches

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
            self.unplaced.discard(model)
            if search.is_check:
                self._emit(HostFound(model, label or ()))
                self._end(key)
            elif label is None:  # from now on, the site's claims show whether its copy arrives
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
        nearest = [neighbor.site for neighbor in surroundings.neighbors(model, label) if neighbor.site in hosts]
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
        reason = "; ".join(reasons)[:REASON_CHARS_MAX] or NO_HOST
        if search.is_hopeless or not search.is_check:
            self.failures[model] = reason, now
            self._failed_labels[model] = label
        if search.is_hopeless and not label and self._surroundings.coordinator(model) == self._surroundings.me:
            self.unplaced.add(model)
        search.due_at = now + (RETRY_S if label is None else ASK_AGAIN_S)
        if label is not None:
            self._emit(NoHostFound(model, label, reason, search.is_hopeless))
            if search.is_hopeless:
                self._end(key)

    def _end(self, key: _Key) -> None:
        del self._searches[key]
        self._awaited_at.pop(key, None)
