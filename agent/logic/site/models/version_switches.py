"""Replaces a model's version where two versions do not fit on the GPUs together.

The placer reports which versions are in the way of the one that is to answer. When it is this site's turn
(``switch_turns``), they are *parked*: they stop being announced, finish their requests, and are unloaded. They stay
wanted for as long as they would otherwise, and are loaded again if the new version fails or is rolled back.
"""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from agent.foundation.state_machine_interface import NEVER
from agent.logic.identity.known_identities import KnownIdentities
from agent.logic.membership.member import REACHABLE
from agent.logic.membership.swim import Swim
from agent.logic.site.models.lifecycle import ModelState, SiteModels
from agent.logic.site.models.switch_turns import Peer, SwitchTurn
from agent.logic.site.site_events_and_effects import LogMessage, SiteEffect, UnloadModel
from agent.wire.catalog_documents import ModelVersion
from agent.wire.gateway_control_messages import base_key, model_key
from agent.wire.model_inventory import switch_key
from agent.wire.model_kinds import FOLDER_KINDS

LOOK_S: Final = 2.0
LOAD_S_MAX: Final = 3600.0
"""If the new version is not ready this long after the old one was parked, it is refused, and the old one returns."""
NAMES_SHOWN: Final = 3


@dataclass(slots=True)
class _Switch:
    target: bytes
    turn: SwitchTurn
    parked_at: float = NEVER


class VersionSwitches:
    """The switches of one site."""

    def __init__(
        self,
        site_models: SiteModels,
        swim: Swim,
        identities: KnownIdentities,
        list_versions: Callable[[], Collection[tuple[str, str]]],
        list_adapters_of: Callable[[bytes], Sequence[str]],
        is_deployed: Callable[[ModelVersion], bool],
    ) -> None:
        """``list_versions`` returns the name and version of all that any site may serve.

        ``list_adapters_of`` names the adapters that depend on a version here, which then keeps its GPUs.
        """
        self._site_models = site_models
        self._swim = swim
        self._identities = identities
        self._list_versions = list_versions
        self._list_adapters_of = list_adapters_of
        self._is_deployed = is_deployed
        self._running: dict[str, _Switch] = {}
        """By model, from the wish for a turn until the site serves the model again."""
        self._wake_at = NEVER

    def update(self, targets: Mapping[str, str], answered: Collection[bytes], now: float) -> list[SiteEffect]:
        """Park versions, and bring them back.

        Args:
            targets: the version of each model that is to answer here once it is ready.
            answered: the keys of the versions that the gateway answers for.
            now: monotonic seconds.
        """
        items = self._site_models.items
        names = {item.version.name for item in items.values() if item.in_the_way or item.is_parked}
        effects: list[SiteEffect] = []
        for name in sorted(names | self._running.keys()):
            versions = {key: item for key, item in items.items() if item.version.name == name}
            key = model_key(name, targets.get(name, ""))
            effects += self._advance(name, key, versions, now)
            target = versions.get(key)
            if target:
                self._advise_on_abandoned(target, versions)
            if target and target.is_parked:  # a rollback; the others stay parked for it
                self._site_models.unpark([key])
            elif not (target and target.is_at_worker) or (name in self._running and _is_crowded_out(target)):
                self._site_models.unpark(versions)
            if not (target and target.in_the_way) and not _is_loading(versions, answered):
                self._running.pop(name, None)
        self._wake_at = now + LOOK_S if self._running else NEVER
        return [*effects, *self._site_models.advance(now)] if names else effects

    def list_announced(self, answered: Collection[bytes]) -> list[bytes]:
        """Return the ``switch_key`` of each model that waits for its turn here, or will be served here in minutes."""
        items = self._site_models.items
        coming = {
            item.version.name
            for key, item in items.items()
            if item.version.kind.engine in FOLDER_KINDS and item.is_at_worker and not item.lacks_room
            if not (item.stage == "ready" and key in answered)
        }
        if coming:
            coming -= {item.version.name for key, item in items.items() if item.stage == "ready" and key in answered}
        return [switch_key(name) for name in {*coming, *self._running}]

    def wake_at(self) -> float:
        """When ``update`` is due."""
        return self._wake_at

    def _advance(self, name: str, key: bytes, versions: Mapping[bytes, ModelState], now: float) -> list[SiteEffect]:
        target, switch = versions.get(key), self._running.get(name)
        if target is None or target.stage != "loading":
            return []
        if switch is not None and switch.target == key and now >= switch.parked_at + LOAD_S_MAX:
            reason = f"it was not ready {LOAD_S_MAX / 60:.0f} minutes after the former version had left the GPUs to it"
            return [UnloadModel(key), *self._site_models.failed(key, reason, is_crash=False)]
        in_the_way = [other for other in target.in_the_way if other in versions and versions[other].is_at_worker]
        target.is_behind_adapters = self._is_held_by_adapters(target, in_the_way)
        if not in_the_way or target.is_behind_adapters:
            return []
        if switch is None or switch.target != key or switch.parked_at != NEVER:
            switch = self._running[name] = _Switch(key, SwitchTurn(self._swim.record.site, name))
        is_serving = any(item.stage == "ready" for item in versions.values())
        if is_serving and not switch.turn.may_begin(self._list_peers(name), len(self._swim.members()), now):
            target.reason = self._describe_wait(versions[in_the_way[0]], switch.turn)
            return []
        switch.parked_at = now
        number = target.version.version
        target.reason = f"version {versions[in_the_way[0]].version.version} finishes its requests, and leaves the GPUs"
        # Those that wait too would compete for the room.
        leaving = [
            other for other, item in versions.items() if other in in_the_way or (item.lacks_room and other != key)
        ]
        text = (
            f"model {name}: version {number} does not fit on the GPUs beside the present one, which is unloaded first"
        )
        return [LogMessage(text), *self._site_models.park(leaving, f"it has left the GPUs to version {number}")]

    def _is_held_by_adapters(self, target: ModelState, in_the_way: Sequence[bytes]) -> bool:
        """Without the switch the model still answers, with it the adapters would not."""
        for key in in_the_way:
            if adapters := self._list_adapters_of(key):
                self._running.pop(target.version.name, None)
                base = f"{target.version.name}:{target.version.version}"
                target.reason = (
                    f"it does not fit on the GPUs beside version {self._site_models.items[key].version.version}, which"
                    f" stays for the adapters {_abridge(adapters)}; remove them, or push each for"
                    f" the new version: atoll model push DIR --name {adapters[0]} --base {base}"
                )
                return True
        return False

    def _advise_on_abandoned(self, target: ModelState, versions: Mapping[bytes, ModelState]) -> None:
        """Say what to do about versions that wait for GPUs only for their adapters, as after a rollback."""
        base = f"{target.version.name}:{target.version.version}"
        for key, item in versions.items():
            # The deployed one may only wait for its wave, unless its turn has come before and was taken back.
            is_abandoned = item is not target and (item.is_behind_adapters or not self._is_deployed(item.version))
            if not (is_abandoned and item.in_the_way):
                continue
            here = (other.version for other in self._site_models.items.values())
            if adapters := sorted({version.name for version in here if version.base and base_key(version) == key}):
                item.reason = (
                    f"it does not fit on the GPUs beside version {target.version.version}, which is to answer here;"
                    f" only the adapters {_abridge(adapters)} need it; roll each back, or push it for that version:"
                    f" atoll rollback deployment {adapters[0]}, or atoll model push DIR --name {adapters[0]}"
                    f" --base {base}"
                )

    def _list_peers(self, name: str) -> Iterator[Peer]:
        keys = {model_key(model, version) for model, version in self._list_versions() if model == name}
        marker = switch_key(name)
        for member in self._swim.members().values():
            if member.state in REACHABLE and (member.record.status == "alive" or member.record.is_restarting):
                serves = member.record.status == "alive" and not keys.isdisjoint(member.ready)
                switches = marker in member.refused
                if serves or switches or not keys.isdisjoint(member.ready):
                    yield Peer(member.site, serves, switches, member.state == "suspect")

    def _describe_wait(self, present: ModelState, turn: SwitchTurn) -> str:
        identities = filter(None, map(self._identities.get, turn.awaited[:NAMES_SHOWN]))
        names = ", ".join(sorted(identity.claims.name for identity in identities))
        when = f"after {names}" if names else "in a few seconds"
        return f"it does not fit on the GPUs beside version {present.version.version}; this site switches {when}"


def _abridge(names: Sequence[str]) -> str:
    more = f" and {len(names) - NAMES_SHOWN} more" if len(names) > NAMES_SHOWN else ""
    return ", ".join(names[:NAMES_SHOWN]) + more


def _is_crowded_out(target: ModelState) -> bool:
    """Whether other models have come into its way, so that parking has not helped."""
    return target.lacks_room and not target.in_the_way


def _is_loading(versions: Mapping[bytes, ModelState], answered: Collection[bytes]) -> bool:
    """Whether none of a model's versions answers, and one is about to."""
    if any(item.stage == "ready" and key in answered for key, item in versions.items()):
        return False
    coming = (item for item in versions.values() if not (item.is_parked or _is_crowded_out(item)))
    return any(item.stage in ("held", "loading", "ready") for item in coming)
