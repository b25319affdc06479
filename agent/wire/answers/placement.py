"""The demand for the models that autoscale, and where their copies are; docs/publish/placement.md explains the keys."""

from collections.abc import Mapping, Sequence
from types import MappingProxyType

from agent.foundation.fleet_answers import Unanswered
from agent.foundation.json_object import JsonObject


class SiteDemand(JsonObject):
    """One model that follows demand, at one site."""

    model: str
    copy_: str
    """``arriving``, ``paused``, ``ready``, ``blocked`` or ``leaving``; empty without one."""
    requests_per_s: float
    """Of the site's own applications."""
    received_per_s: float
    """Of other sites, and answered here."""
    why: str
    is_late: bool
    """Its applications miss their latency target when another site answers."""
    can_take: bool
    lacks_capacity: bool
    """A copy would be worthwhile and is allowed here, but the site cannot take it."""
    is_overloaded: bool
    unplaced: str
    """Why the site has found no host for a copy that is needed."""
    is_shut_out: bool = False
    """No copy may answer some of its requests, and ``replicas_max`` allows no further one."""


class Placements(JsonObject):
    """The answer to the question ``placement``: a row for each model of which the site has a copy or demand."""

    models: list[SiteDemand]
    is_partial: bool = False
    """The asker is outside the residency of some recent request. It gets no reasons, and only the rates that it may."""


class LocatedDemand(SiteDemand):
    """A site's row in the report on the fleet."""

    site: str
    region: str


class RegionDemand(JsonObject):
    """One model in one region."""

    region: str
    requests_per_s: float
    copies: int
    shortage: str
    """Why the region lacks capacity; empty if it does not."""
    is_complete: bool
    """All its sites have told all their requests."""


class ModelReplicas(JsonObject):
    """The copies of a model, as gossip tells them."""

    model: str
    replicas_min: int
    replicas_max: int
    holders: list[str]


class ReplicaList(JsonObject):
    """``GET /1/placement/copies``."""

    models: list[ModelReplicas]


class ModelDemand(ModelReplicas):
    """One model in the whole fleet."""

    why_kept: str
    """Why it keeps a copy although its ``replicas_min`` is 0."""
    requests_per_s: float
    unplaced: str
    regions: list[RegionDemand]
    sites: Sequence[LocatedDemand] = ()
    """Only if the request names the model."""


class PlacementReport(JsonObject):
    """``GET /1/placement``."""

    models: list[ModelDemand]
    unanswered: Sequence[Unanswered] = ()
    partial: Sequence[str] = ()
    """The sites that have left out requests whose residency excludes the answering one."""
    unknown_places: Mapping[str, list[str]] = MappingProxyType({})
    """By model: the sites and regions that its deployment names, and the cluster lacks."""


class HostCheck(JsonObject):
    """``GET /1/placement/hosts``."""

    unplaced: str
    """The sites' reasons, if all would refuse a copy."""
