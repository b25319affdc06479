"""The place in the site's machine for the one that takes and gives up the models that follow demand."""

# ruff: noqa: ARG002 - the subclass uses the arguments

from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId
from agent.foundation.state_machine_interface import NEVER, Woke
from agent.logic.identity.claims import Claims
from agent.logic.identity.known_identities import KnownIdentities
from agent.logic.membership.swim import Swim
from agent.logic.site.model_load_overrides import ModelOverrides, NameAndVersion
from agent.logic.site.models.lifecycle import SiteModels
from agent.logic.site.models.member_index import MemberIndex
from agent.logic.site.models.rollouts import Rollouts
from agent.logic.site.models.version_selection import ModelVersions
from agent.logic.site.restored_state import SiteCapabilities
from agent.logic.site.site_events_and_effects import AskSite, SendReply, SiteEffect
from agent.logic.site.transfer_hours import TransferHours
from agent.wire.catalog_documents import Deployment, ModelVersion
from agent.wire.membership_records import Signed
from agent.wire.mesh_calls import Declined
from agent.wire.placement_messages import DemandCounted, PlacementCall


class Offered(Struct):
    """A model that follows demand."""

    deployment: Deployment
    version: ModelVersion
    """The one that a new copy at this site would have."""
    keys: tuple[bytes, ...]
    """The versions that count as a copy. A site keeps its copy while it changes the version."""


class Loadable(NamedTuple):
    """What a request can have loaded of one model."""

    version: str = ""
    jurisdictions: tuple[str, ...] = ()
    """Of the sites that may load it."""
    is_unplaced: bool = False
    """Its coordinator finds no site for a copy."""
    former_key: bytes = b""
    """See ``FormerVersions.find``."""
    mark: str = ""
    """For an adapter, which is loaded with its base model; see ``placement_messages.with_mark``."""


class ScalingHost(Struct, kw_only=True):
    """What the machine reads of its site, and how it acts."""

    claims: Claims
    swim: Swim
    identities: KnownIdentities
    index: MemberIndex
    versions: ModelVersions
    site_models: SiteModels
    rollouts: Rollouts
    overrides: ModelOverrides
    transfers: TransferHours
    settings: Callable[[], SiteCapabilities]
    emit: Callable[[SiteEffect], None]
    ask: AskSite
    take_record: Callable[[Signed, float], None]
    """Gives a record to membership, which checks it."""
    update_models: Callable[[float], None]
    """Fetches, loads and unloads; it calls ``read_catalog`` and ``list_copies``."""
    replace_machine: Callable[["ScalingMachine"], None]
    """Puts another machine in this one's place."""


class ScalingMachine:
    """Takes no model, so the site forwards their requests to the replicas of others. A feature replaces it."""

    def __init__(self, host: ScalingHost, now: float) -> None:
        self._emit = host.emit
        self.loadable: Mapping[str, Loadable] = {}
        """For the gateway, by model."""

    @property
    def offered(self) -> Mapping[str, Offered]:
        """The models that follow demand, by name."""
        return {}

    @property
    def has_copies(self) -> bool:
        """Whether this site has taken any of them."""
        return False

    def needs_replica(self, model: str) -> bool:
        """Whether one of ``loadable`` keeps a replica also without requests."""
        return False

    def list_hosts(self, model: str) -> Iterable[SiteId]:
        """Return the sites that may take one of ``offered``."""
        return ()

    def list_copies(self, model: str) -> tuple[SiteId, ...]:
        """Return the sites that have a model ready, and this one if it has taken it."""
        return ()

    def list_announced(self) -> list[bytes]:
        """Return the keys that tell other sites of missing copies."""
        return []

    def plan_load(self, model: str, now: float) -> set[NameAndVersion]:
        """An operator loads one of ``offered``: return the versions whose load needs no override."""
        return set()

    def read_catalog(self, now: float) -> None:
        """Follow the deployments."""

    def catch_up(self, now: float) -> None:
        """Follow the members; call it before ``list_hosts``."""

    def count_memory(self, measured: Mapping[bytes, int]) -> None:
        """The loaded models have changed, or some were ``measured`` (see ``MemoryMeasured``)."""

    def set_throttled(self, reason: str) -> None:
        """Note why the machine is throttled; empty if it is not."""

    def step(self, event: DemandCounted | Woke, now: float) -> None:
        """Take the gateway's counts, or do what is due."""

    def answer(self, call: int, sender: SiteId, message: PlacementCall, now: float) -> None:
        """Reply to another site."""
        self._emit(SendReply(call, Declined("this site does not scale models with demand")))

    def wake_at(self) -> float:
        """When ``step`` is due."""
        return NEVER
