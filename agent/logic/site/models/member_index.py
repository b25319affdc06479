"""What placement and rollouts need to know of all members, kept up to date one changed member at a time."""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import TypeVar

from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId
from agent.logic.identity.certificates import Identity
from agent.logic.identity.known_identities import KnownIdentities
from agent.logic.membership.member import REACHABLE, Member
from agent.logic.membership.member_addresses import has_one_port, is_reachable
from agent.logic.membership.swim import Swim
from agent.wire.capability_levels import Capability, supports
from agent.wire.membership_records import RolloutProgress, SiteRecord, Stage
from agent.wire.model_inventory import handover_key

K = TypeVar("K")
_NO_KEYS = frozenset[bytes]()


class _Entry(Struct):
    ready: frozenset[bytes] = _NO_KEYS
    trials: tuple[RolloutProgress, ...] = ()
    is_older: bool = False
    ignores_metering: bool = False
    presence: tuple[object, ...] = ()
    """All that decides whether rollouts wait for it."""
    fitness: tuple[object, ...] = ()
    """All that decides whether it is chosen for replicas."""
    served: frozenset[bytes] = _NO_KEYS
    """As ``ready``, but also while it is suspect."""
    ignores_demand: bool = False
    drained: frozenset[bytes] = _NO_KEYS
    """Those of ``ready`` for which it answers no other site, because it is drained."""
    boot_epoch: int = 0
    ignores_spares: bool = False


_NOBODY = _Entry()


class MemberChanges(Struct):
    """What the changed members mean for this site."""

    is_for_rollouts: bool
    is_for_replicas: bool
    is_first_or_last: bool
    """Whether a model has got its first serving member or lost its last, or a stage of a rollout likewise."""


class MemberIndex:
    """Sums over the members; a change costs the same whatever their number."""

    def __init__(self, swim: Swim, identities: KnownIdentities) -> None:
        """``swim`` has no members yet."""
        self._swim, self._members, self._identities = swim, swim.members(), identities
        self._own_fitness = _fitness(swim.record)
        self._entries: dict[SiteId, _Entry] = {}
        self._serving = Counter[bytes]()
        self._drained = Counter[bytes]()
        self._trials: dict[bytes, dict[SiteId, RolloutProgress]] = {}
        self._stages = Counter[tuple[bytes, Stage]]()
        self._older = self._ignoring_metering = self._ignoring_demand = self._ignoring_spares = 0
        self._servers: dict[bytes, set[SiteId]] = {}
        self.fitness_changes = 0
        """How often ``changed_for_replicas`` has got a member."""
        self.ready_changes = 0
        """How often ``ready`` or ``only_drained`` may have changed."""
        self.holder_changes = 0
        """How often a member has come, gone or restarted, or has changed what it serves."""
        self.changed_for_rollouts: set[SiteId] = set()
        self.changed_for_replicas: set[SiteId] = set()
        """Members that changed since the owner of rollouts or of placement last emptied the set."""
        self._is_for_rollouts = self._is_for_replicas = self._is_first_or_last = False

    @property
    def ready(self) -> Collection[bytes]:
        """Keys of the versions that a living member serves."""
        return self._serving.keys()

    @property
    def only_drained(self) -> set[bytes]:
        """Those of ``ready`` that no member answers for, because all that serve them are drained."""
        return {key for key, count in self._drained.items() if count == self._serving[key]}

    @property
    def has_older(self) -> bool:
        """See ``member_addresses.has_older``."""
        return self._older > 0

    @property
    def all_spare_metered(self) -> bool:
        """Whether every living member places replicas at metered sites last."""
        return not self._ignoring_metering

    @property
    def all_follow_demand(self) -> bool:
        """Whether every living member has ``Capability.DEMAND``."""
        return not self._ignoring_demand

    @property
    def all_keep_spares(self) -> bool:
        """Whether every living member looks after a second copy of its models' files."""
        return not self._ignoring_spares

    def count_servers(self, key: bytes) -> int:
        """Return how many living members serve a version."""
        return self._serving[key]

    def watch(self, keys: Collection[bytes]) -> None:
        """Keep the ``servers`` of these versions. For all, that would take too much memory in a large cluster."""
        new = set(keys) - self._servers.keys()
        self._servers = {key: self._servers.get(key, set()) for key in keys}
        for site, entry in self._entries.items() if new else ():
            for key in entry.served & new:
                self._servers[key].add(site)

    def servers(self, key: bytes) -> Collection[SiteId]:
        """The living members that serve a watched version."""
        return self._servers[key]

    def is_spared(self, record: SiteRecord) -> bool:
        """Whether a site gets replicas last. All must agree on that, or an older site would not take its place."""
        return record.is_metered and self.all_spare_metered

    def trials(self, rollout: bytes) -> Mapping[SiteId, RolloutProgress]:
        """What each member announced about a rollout, dead ones included."""
        return self._trials.get(rollout, {})

    def stages(self, rollout: bytes) -> set[Stage]:
        """The stages among these."""
        return {stage for stage in Stage if (rollout, stage) in self._stages}

    def update(self, site: SiteId) -> None:
        """A member's state, record, passport or model list has changed."""
        member = self._members.get(site)
        before = self._entries.get(site, _NOBODY)
        after = _entry_of(member, self._identities.known(site))
        if member is None:
            self._entries.pop(site, None)
        else:
            self._entries[site] = after
        self._older += after.is_older - before.is_older
        self._ignoring_metering += after.ignores_metering - before.ignores_metering
        self._ignoring_demand += after.ignores_demand - before.ignores_demand
        self._ignoring_spares += after.ignores_spares - before.ignores_spares
        self.holder_changes += (
            before.boot_epoch != after.boot_epoch
            or before.presence != after.presence
            or before.ready is not after.ready
        )
        if self._servers and before.served is not after.served:
            for key in (before.served ^ after.served) & self._servers.keys():
                self._servers[key] ^= {site}
                self._is_for_rollouts = True  # which take place among the copies
        if before.ready is not after.ready:
            came, went = after.ready - before.ready, before.ready - after.ready
            if _recount(self._serving, came, went):
                self._is_first_or_last = True
                self.ready_changes += 1
        if self._drained or after.drained:
            _recount(self._drained, after.drained - before.drained, before.drained - after.drained)
            self.ready_changes += (before.drained, before.ready) != (after.drained, after.ready)
        if before.trials != after.trials:
            self._move_trials(site, before.trials, after.trials)
        if (before.presence, before.trials) != (after.presence, after.trials):
            self.changed_for_rollouts.add(site)
            self._is_for_rollouts = True
        if before.fitness != after.fitness:
            self.changed_for_replicas.add(site)
            self.fitness_changes += 1
            self._is_for_replicas = True

    def take_news(self) -> MemberChanges:
        """What has changed since the last call."""
        if len(self._entries) > len(self._members):  # revoked members go without an event
            for site in self._entries.keys() - self._members.keys():
                self.update(site)
        if (own := _fitness(self._swim.record)) != self._own_fitness:
            self._own_fitness, self._is_for_replicas = own, True
        news = MemberChanges(self._is_for_rollouts, self._is_for_replicas, self._is_first_or_last)
        self._is_for_rollouts = self._is_for_replicas = self._is_first_or_last = False
        return news

    def _move_trials(self, site: SiteId, before: Iterable[RolloutProgress], after: Iterable[RolloutProgress]) -> None:
        old, new = (
            {progress.rollout: progress for progress in before},
            {progress.rollout: progress for progress in after},
        )
        for rollout in old.keys() - new.keys():
            del self._trials[rollout][site]
            if not self._trials[rollout]:
                del self._trials[rollout]
        for rollout, trial in new.items():
            self._trials.setdefault(rollout, {})[site] = trial
        self._is_first_or_last |= _recount(self._stages, _stages(new), _stages(old))


def _stages(trials: Mapping[bytes, RolloutProgress]) -> Iterator[tuple[bytes, Stage]]:
    return ((rollout, trial.stage) for rollout, trial in trials.items())


def _recount(counts: Counter[K], came: Iterable[K], went: Iterable[K]) -> bool:
    """Count some keys up and others down; returns whether a key is new or gone."""
    is_news = False
    for key in came:
        is_news |= key not in counts
        counts[key] += 1
    for key in went:
        counts[key] -= 1
        if not counts[key]:
            del counts[key]
            is_news = True
    return is_news


def _fitness(record: SiteRecord) -> tuple[object, ...]:
    return record.status, record.capacity, record.closed, is_reachable(record), record.is_metered


def _entry_of(member: Member | None, identity: Identity | None) -> _Entry:
    if member is None:
        return _NOBODY
    record, is_living = member.record, member.state in REACHABLE
    is_older = is_living and not has_one_port(record)
    ignores_metering = is_living and not supports(record, Capability.SPARES_METERED)
    ignores_demand = is_living and not supports(record, Capability.DEMAND)
    claims = None if identity is None else identity.claims
    return _Entry(
        member.ready if member.state == "alive" else _NO_KEYS,
        record.trials,
        is_older,
        ignores_metering,
        (member.state, record.status, claims),
        (is_living, is_older, ignores_metering, ignores_demand, record.level, _fitness(record), member.refused, claims),
        member.ready if is_living else _NO_KEYS,
        ignores_demand,
        _list_drained(member),
        record.boot_epoch,
        is_living and not supports(record, Capability.RECOVERY),
    )


def _list_drained(member: Member) -> frozenset[bytes]:
    if member.state != "alive" or member.record.status == "alive" or member.record.is_restarting:
        return _NO_KEYS
    return frozenset(key for key in member.ready if handover_key(key) not in member.refused)
