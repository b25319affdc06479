"""Which sites may answer a request: residency, availability and hop limit. Fails closed.

A site is eligible only if every check passes; unknown counts as no. The sender checks, and the receiver checks
again, because it knows its own jurisdiction best. Jurisdictions come from certificates, never from what a site
says about itself.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from types import MappingProxyType
from typing import Literal, Self

from agent.foundation.countries import folded, is_country, named
from agent.foundation.errors import Busy, NotFound, Refused, UsageError
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId
from agent.foundation.read_only_dataclass import copy_with, read_only
from agent.logic.routing.policy_residency_labels import PolicyLabel, RequestOrigin
from agent.logic.routing.text_length import TextLength
from agent.logic.routing.view import View
from agent.logic.serving.admission import SERVICE_US_UNKNOWN
from agent.logic.serving.token_cost import TokenTimes, assumed_times
from agent.wire.gateway_control_messages import KnownModel, LocalModel, RemoteSite
from agent.wire.membership_records import Served
from agent.wire.model_inventory import find_model, handover_key
from agent.wire.residency_matching import is_within

HOPS_MAX = 2
"""A request is forwarded at most twice: to the best site, and once more if that site has lost the model."""
RESIDENCY_MAX = 64
"""As many jurisdictions as a record may name (``wire.membership_records.Jurisdictions``)."""
THROTTLED_S = 10.0
"""Retry-After of a site that is too hot or draws too much power."""

_NAME_CHARS = frozenset("abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789._-")


@read_only
class RoutingRequest:
    """The properties of a request that routing needs."""

    model: KnownModel
    residency: tuple[str, ...] = ()
    """Jurisdictions in which it may be answered; empty = the model's own label decides alone."""
    hops: int = 0
    """How often the request was forwarded already."""
    excluded: frozenset[SiteId] = frozenset()
    """Sites that were tried and failed."""
    bounds: tuple[PolicyLabel, ...] = ()
    """Further labels, from policies."""
    origin: RequestOrigin = RequestOrigin("", None)
    text: TextLength | None = None
    """How much a language model has to read and write; None for other models."""
    stays_here: bool = False
    """No other site may get it, nor any call that a model's code makes for it."""
    is_pinned: bool = False
    """A process of this site has pinned the version, so it may be one that is only being compared."""
    spares_metered: bool = False
    """It could be answered without forwarding, so no site that pays for its traffic gets it."""


Ground = Literal["", "policy", "absent", "unloaded", "temporary"]
"""Why a site is not eligible: a label or revocation forbids it, it does not have the model, an operator
unloaded the model there, or it cannot answer at the moment."""


class Removal(Struct):
    """Reason why a site is not eligible; falsy if there is none."""

    ground: Ground = ""
    reason: str = ""

    def __bool__(self) -> bool:
        """True if the site is not eligible."""
        return bool(self.ground)


ALLOWED = Removal()


@read_only
class Eligibility:
    """Whether one site may answer, or why not, and its typical run time."""

    site: SiteId
    name: str
    is_local: bool
    jurisdiction: str
    removed: Removal
    """Falsy: the site may answer."""
    remote: RemoteSite | None
    service_us: int
    """0: unknown."""
    wait_us: int | None = None
    """Expected wait of a request to a language model; None for other models, whose requests wait with all others."""
    knows_prompt: bool = False
    """Whether it has read most of the prompt before."""
    quickest_us: int = 0
    """If ``service_us`` allows for the request's size: the run time that is assumed for other requests. Else 0."""
    own_wait_ms: float = 0.0
    """With ``quickest_us``: the expected wait behind this sender's other requests."""

    @property
    def is_better_than_stand_in(self) -> bool:
        """Whether it may answer, is not suspected to be dead, and is reached without a metered link."""
        remote = self.remote
        return not self.removed and (remote is None or (remote.status == "alive" and not remote.is_metered))

    def with_times(self, run_us: float, quickest_us: float, own_wait_ms: float) -> "Eligibility":
        """Return this with the times for a request of a known size; ``replace`` is too slow for every request."""
        site = self.site, self.name, self.is_local, self.jurisdiction, self.removed, self.remote
        return Eligibility(*site, int(run_us) or 1, quickest_us=int(quickest_us) or 1, own_wait_ms=own_wait_ms)

    def with_text(self, text: TextLength | None, served: Served | LocalModel | None) -> Self:
        """Return this with the times of a request to a language model; ``served``: its entry at the site."""
        if text is None or served is None:
            return self
        times = TokenTimes(served.prompt_token_us, served.answer_token_us)
        if not times.answer_us:
            times = assumed_times(served.service_us or SERVICE_US_UNKNOWN)
        return copy_with(
            self,
            service_us=text.run_us(times, self.site),
            wait_us=max(served.service_us - times.run_us(), 0),
            knows_prompt=text.is_known_to(self.site),
        )


def parse_residency(text: str | None) -> tuple[str, ...]:
    """Parse an ``Atoll-Residency`` header (``DE,FR``); empty without one.

    Raises:
        UsageError: it names nothing, too many, or something that is not a name. A label that cannot be parsed
            must not be ignored.
    """
    if text is None:
        return ()
    names = tuple(dict.fromkeys(part.strip() for part in text.split(",")))
    if len(names) > RESIDENCY_MAX or not all(
        name and len(name) <= RESIDENCY_MAX and _NAME_CHARS.issuperset(name) for name in names
    ):
        raise UsageError(
            "Atoll-Residency is not a list of jurisdictions",
            why=f"given {text[:80]!r}",
            mend="name at least one, separated by commas, such as DE,FR",
        )
    return names


def resolve(view: View, name: str, version: str | None) -> KnownModel:
    """Return the requested version, or the deployed one if ``version`` is None.

    Raises:
        NotFound: no such model or version in the catalog.
    """
    versions = view.versions(name)
    if not versions:
        mend = view.suggest_name(name) or "see `atoll model list`, or POST /v2/repository/index"
        raise NotFound(f"Request for unknown model {name!r}", mend=mend)
    if version is not None:
        for model in versions:
            if model.version == version:
                return model
        listed = ", ".join(sorted(model.version for model in versions))
        if not version.isdecimal():
            raise NotFound(
                f"failed to get model version from specified version string {version!r}",
                why=f"known of model {name!r} are {listed}",
            )
        raise NotFound(f"unknown version {version!r} of model {name!r}", why=f"known are {listed}")
    for model in versions:
        if model.is_default:
            return model
    if len(versions) == 1:
        return versions[0]
    raise NotFound(
        f"model {name!r} has no deployed version", mend=f"name a version, or run `atoll model deploy {name}`"
    )


class TakesNoForwards(Busy):
    """This site is too hot or draws too much power to answer other sites."""


def check_received(view: View, request: RoutingRequest, caller: SiteId) -> None:
    """Check a request that another site has forwarded.

    Raises:
        Refused: the caller is revoked, the hop limit is exceeded, or this site must not answer.
        TakesNoForwards: this site is too hot or draws too much power.
    """
    if caller in view.revoked:
        raise Refused("the calling site is revoked")
    if request.hops > HOPS_MAX:
        raise Refused(f"the request was passed on {request.hops} times", why=f"the limit is {HOPS_MAX}")
    if removed := _check_residency(view, view.jurisdiction, request):
        raise Refused(f"site {view.name} must not answer this request", why=removed.reason)
    if view.throttled_because:
        raise TakesNoForwards(
            f"site {view.name} takes no requests from other sites now",
            why=view.throttled_because,
            mend="ask another site, or try again later",
            retry_after_s=THROTTLED_S,
        )


def evaluate_sites(
    view: View, request: RoutingRequest, *, is_worker_up: bool, obstacles: Mapping[SiteId, str] = MappingProxyType({})
) -> list[Eligibility]:
    """Evaluate this site and then all others.

    ``obstacles``: what health checks have found (``HealthCheckSchedule.findings``). For sites that were not checked,
    their records are used.
    """
    remotes = list(view.sites.values())
    holders = (remote for remote in remotes if not remote.is_draining and remote.served(request.model.key))
    if not has_own_copy(view, request) and not any(
        is_allowed_in(view, remote.jurisdiction, request) and remote.site not in view.revoked for remote in holders
    ):
        remotes = [as_last_holder(remote, request.model.key) or remote for remote in remotes]
    return [
        evaluate_local(view, request, is_worker_up=is_worker_up),
        *(evaluate_remote(view, request, remote, obstacles.get(remote.site, remote.closed)) for remote in remotes),
    ]


def has_own_copy(view: View, request: RoutingRequest) -> bool:
    """Whether this site has the model ready, and the labels let it answer."""
    model = view.local.get(request.model.key)
    return model is not None and model.is_ready and is_allowed_in(view, view.jurisdiction, request)


def as_last_holder(remote: RemoteSite, key: bytes) -> RemoteSite | None:
    """Return a drained site as if it were not drained, if it answers for a version until its successor does.

    Only a request that no other copy may answer goes there.
    """
    if not remote.is_draining or remote.is_restarting or find_model(remote.inventory, handover_key(key)) is None:
        return None
    return replace(remote, is_draining=False)


def evaluate_local(view: View, request: RoutingRequest, *, is_worker_up: bool) -> Eligibility:
    """Evaluate this site."""
    model = view.local.get(request.model.key)
    removed = _check_residency(view, view.jurisdiction, request)
    if not removed:
        if view.site in request.excluded:
            removed = Removal("temporary", "was tried and could not answer")
        elif model is None and request.model.unloaded:
            removed = Removal("unloaded", f"{request.model.unloaded}; atoll model load ends it")
        elif model is None or (model.is_candidate and not request.is_pinned):
            removed = Removal("absent", "does not serve the model")
        elif view.is_draining and request.hops and not model.outlasts_drain:
            removed = Removal("temporary", "is draining")
        elif view.refuses_all:
            removed = Removal("temporary", f"takes no requests: {view.throttled_because}")
        elif not model.is_ready:
            reason = model.reason or "it is being loaded"
            removed = Removal("temporary", f"model is not ready: {reason}")
        elif not is_worker_up:
            removed = Removal("temporary", "model worker is restarting")
    if model is not None and model.base_key:
        model = view.local.get(model.base_key, model)  # which has the times
    return Eligibility(
        site=view.site,
        name=view.name,
        is_local=True,
        jurisdiction=view.jurisdiction,
        removed=removed,
        remote=None,
        service_us=model.service_us if model is not None else 0,
    ).with_text(request.text, model)


def evaluate_remote(view: View, request: RoutingRequest, remote: RemoteSite, obstacle: str = "") -> Eligibility:
    """Evaluate another site, as far as known here.

    ``obstacle``: why it cannot be called; empty if it can.
    """
    served = remote.times_of(request.model)
    removed = _check_residency(view, remote.jurisdiction, request)
    if not removed:
        if remote.site in view.revoked:
            removed = Removal("policy", "is revoked")
        elif served is None:
            removed = Removal("absent", "does not serve the model")
        elif request.stays_here:
            removed = Removal("policy", "the request has no residency label, so it may not leave its site")
        elif request.hops >= HOPS_MAX:
            removed = Removal("temporary", f"request was passed on {request.hops} times already")
        elif remote.site in request.excluded:
            removed = Removal("temporary", "was tried and could not answer")
        elif obstacle:
            removed = Removal("temporary", f"cannot be called from here: {obstacle}")
        elif remote.is_draining:
            removed = Removal("temporary", "is draining")
    return Eligibility(
        site=remote.site,
        name=remote.name,
        is_local=False,
        jurisdiction=remote.jurisdiction,
        removed=removed,
        remote=remote,
        service_us=served.service_us if served is not None else 0,
    ).with_text(request.text, served)


def is_allowed_in(view: View, jurisdiction: str, request: RoutingRequest) -> bool:
    """Whether all labels allow the request to be answered in a jurisdiction."""
    labels = request.model.residency, request.residency, *(bound.label for bound in request.bounds)
    return all(is_within(jurisdiction, label, view.groups) for label in labels)


def _check_residency(view: View, jurisdiction: str, request: RoutingRequest) -> Removal:
    if not (request.model.residency or request.residency or request.bounds):
        return ALLOWED
    place = jurisdiction or "an unknown place"
    for subject, label in (("model may run", request.model.residency), ("request may be answered", request.residency)):
        if not is_within(jurisdiction, label, view.groups):
            reason = f"{subject} only in {', '.join(label)}, the site is in {place}"
            return Removal("policy", reason + _unknown_names_hint(view, label))
    for bound in request.bounds:
        if not is_within(jurisdiction, bound.label, view.groups):
            reason = (
                f"policy {bound.policy} lets it be answered only in {', '.join(bound.label)}, the site is in {place}"
            )
            return Removal("policy", reason + _unknown_names_hint(view, bound.label))
    return ALLOWED


def _unknown_names_hint(view: View, label: Sequence[str]) -> str:
    """Explain which names in the label the cluster does not know; empty if all may be valid."""
    known = {*view.vocabulary, *(group.name for group in view.groups)}
    for name in label:
        if name not in known and name in ("EU", "EEA"):
            return f" ({name} is not defined in this cluster: see atoll trust group {name})"
        if name not in known and not is_country(folded(name)) and (code := named(name)):
            return f" ({name} is no jurisdiction: write {code})"
    names = [name for name in label if name not in known] if view.vocabulary else []
    if not names:
        return ""
    return f" ({', '.join(names)}: no jurisdiction or group of this cluster, see atoll trust)"
