"""Knows which applications have limits, and which site coordinates each."""

from collections.abc import Iterable, Iterator

from agent.features.applications.logic.limits.coordinator import FEW_SITES, Coordinator
from agent.features.applications.logic.limits.terms import read_limits, read_zone
from agent.foundation.ids import SiteId
from agent.logic.membership.coordinator_choice import Candidate, CoordinatorChoice, list_drawbacks
from agent.logic.membership.member import REACHABLE
from agent.logic.site.entries_in_force import list_entries
from agent.logic.site.site import Site
from agent.wire.capability_levels import Capability, supports
from agent.wire.documents.application import ApplicationEntry
from agent.wire.limit_messages import BATCH_MAX
from agent.wire.residency_matching import is_within


class Directory:
    """Follows the catalog and the members, and configures this site's coordinator."""

    def __init__(self, site: Site, coordinator: Coordinator) -> None:
        self._site = site
        self._coordinator = coordinator
        self.entries: dict[str, ApplicationEntry] = {}
        self.coordinators: dict[str, SiteId] = {}
        self._choices: dict[tuple[str, ...], CoordinatorChoice] = {}
        """By residency."""
        self._basis: object = None
        self._marks: dict[str, tuple[SiteId, bytes]] = {}

    def read_catalog(self) -> None:
        """Take the present entries; ``refresh`` must follow."""
        self.entries = {name: entry for name, entry in list_entries(self._site).items() if entry.has_limits}

    def refresh(self) -> list[str]:
        """Choose the coordinators again, and return the applications whose coordinator is new or has restarted."""
        site = self._site
        members = site.swim.members()
        states = [member.state for member in members.values() if site.identities.get(member.site) is not None]
        sees_half = 1 + sum(state in REACHABLE for state in states) >= states.count("dead")
        candidates = list(self._list_candidates())
        basis = (candidates, sees_half, self.entries, site.identities.groups)
        if basis != self._basis:
            self._basis = basis
            self._choose(candidates, sees_half=sees_half)

        former = self._marks
        marks = {other: members[other].record.mark for other in {*self.coordinators.values()} if other in members}
        self._marks = {name: (other, marks.get(other, b"")) for name, other in self.coordinators.items()}
        return [name for name, mark in self._marks.items() if former.get(name, mark) != mark]

    def _choose(self, candidates: list[tuple[Candidate, str]], *, sees_half: bool) -> None:
        site = self._site
        self._choices = {}
        for residency in {entry.residency for entry in self.entries.values()}:
            within = [found for found, place in candidates if is_within(place, residency, site.identities.groups)]
            alone = [candidates[0][0]]  # the counts then stay at this site
            self._choices[residency] = CoordinatorChoice(within or alone, sees_half=sees_half)
        self.coordinators = {name: self._choices[entry.residency].choose(name) for name, entry in self.entries.items()}

        limits = {name: read_limits(entry) for name, entry in self.entries.items()}
        zones = {name: read_zone(entry) for name, entry in self.entries.items()}
        own = [name for name, other in self.coordinators.items() if other == site.me]
        self._coordinator.configure(limits, zones, own)
        self._coordinator.bystanders = ()
        if len(candidates) <= FEW_SITES:
            metered = {member.site for member in site.swim.members().values() if member.record.is_metered}
            self._coordinator.bystanders = [found.site for found, _ in candidates if found.site not in metered]

    def _list_candidates(self) -> Iterator[tuple[Candidate, str]]:
        """Yield each site of a release with limits, and its jurisdiction; this site is the first."""
        site = self._site
        others = ((member.record, member.state in REACHABLE) for member in site.swim.members().values())
        for record, is_alive in ((site.swim.record, True), *others):
            identity = site.identity if record.site == site.me else site.identities.get(record.site)
            if identity is not None and supports(record, Capability.APPLICATIONS):
                drawbacks = list_drawbacks(record, identity.claims.tier)
                yield Candidate(drawbacks, record.site, is_alive), identity.claims.jurisdiction

    def keep_allowed(self, other: SiteId, applications: set[str]) -> set[str]:
        """Return the applications whose residency includes a site. Of others it learns only if they use it."""
        if other == self._site.me:
            return applications
        identities = self._site.identities
        if (identity := identities.get(other)) is None:
            return set()
        place = identity.claims.jurisdiction
        known = applications.intersection(self.entries)
        return {name for name in known if is_within(place, self.entries[name].residency, identities.groups)}

    def is_substitute(self, application: str) -> bool:
        """Whether another site coordinates the application while all are alive."""
        return self._choices[self.entries[application].residency].choose_usual(application) != self._site.me

    def group(self, applications: Iterable[str]) -> Iterator[tuple[SiteId, tuple[str, ...]]]:
        """Yield each coordinator with as many of its applications as fit into a message."""
        groups: dict[SiteId, list[str]] = {}
        for application in applications:
            if application in self.coordinators:
                groups.setdefault(self.coordinators[application], []).append(application)
        for coordinator, names in groups.items():
            for batch in split(names):
                yield coordinator, batch


def split(applications: Iterable[str]) -> list[tuple[str, ...]]:
    """Divide names into messages."""
    names = tuple(applications)
    return [names[start : start + BATCH_MAX] for start in range(0, len(names), BATCH_MAX)]
