"""Waits until a pushed model is ready where it is wanted, and explains why it is not."""

import contextlib
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from agent.cli.models.push_documents import blobs_in
from agent.cli.models.removal_confirmation import NAMES_SHOWN_MAX
from agent.cli.models.scaling_reports import open_scaling_reports
from agent.cli.shared.caller import Caller
from agent.cli.shared.client import AdminClient
from agent.cli.shared.download_progress import DownloadWatch
from agent.cli.shared.model_queries import list_versions
from agent.cli.shared.output import ROWS_MAX, abridged, clean, span
from agent.cli.shared.reporting import note
from agent.cli.shared.site_queries import list_members
from agent.cli.shared.wait_limit import WaitLimit
from agent.foundation.errors import AtollError, NotFound
from agent.logic.catalog.deployment_site_matching import LACKS_PACKAGES
from agent.logic.catalog.immutable_versions import content_differs
from agent.wire.answers.models import ListedVersion, ModelAtSite
from agent.wire.answers.publishing import RefusalReason
from agent.wire.catalog_documents import Deployment, ModelVersion
from agent.wire.gateway_control_messages import BEING_FETCHED, BEING_LOADED, BEING_READ

POLL_S = 0.2
"""Loading takes seconds; a person waits."""
POLL_RATIO = 10
"""Pause for each second that an answer took, so that a list of thousands of sites does not keep the agent busy."""
FETCH_AGAIN_S = 60.0
"""A site tries a failed fetch again within half of this."""
FETCH_FAILURES = ("cannot be fetched", "no other site can send it")
"""In the reason of such a site (``site/models/lifecycle.py``)."""
RECOVERED = ("", BEING_FETCHED, BEING_READ, BEING_LOADED)
"""The reasons of a site that no longer refuses, although the gossip about it still says so."""
APPROVES = "atoll code approve"
"""In the reason of a site whose operator has not approved a model's code (``site/code_permission.py``)."""
REMOVES = "; atoll model remove"
"""Begins what the agent adds to such a reason."""


@dataclass(frozen=True, slots=True)
class WaitTimeouts:
    """How long a command waits for the sites."""

    timeout_s: float
    allows_paused: bool
    """Sites that wait for their hours for transfers are no failure."""
    advice: str
    """What the user can do about a timeout."""
    skips_lost_sites: bool = False
    """A site that dies meanwhile is no failure, unless it is the last."""
    may_return_files: bool = False
    """The version was published before, so a site may still report that it has missed files that are back now."""
    is_hard: bool = True
    """Otherwise only the time without progress counts."""

    def begin(self) -> WaitLimit:
        """Return the limit of a wait that begins now."""
        return WaitLimit(self.timeout_s, is_hard=self.is_hard)


@dataclass(frozen=True, slots=True)
class Readiness:
    """Where a pushed model is ready, and where it is not."""

    places: tuple[ModelAtSite, ...]
    """``sites`` of ``/1/models``, as far as the push is for them."""
    missing: tuple[str, ...]
    """Names asked for at which the cluster does not (yet) expect it."""
    replicas: int = 0
    """Number of sites that must be ready, whichever they are; one that refuses is replaced by another."""
    is_up_to_sites: bool = False
    """A refusal says nothing about other sites: each operator approves code and installs packages for herself."""

    @property
    def is_settled(self) -> bool:
        """Whether waiting longer is of no use: ready everywhere, or refused somewhere."""
        if self.replicas:
            ready = [place for place in self.places if place.state in ("ready", "failing")]
            return len(ready) >= self.replicas
        if self.refused and not self.is_up_to_sites:
            return True
        is_ready = all(place.state in ("ready", "failing", "refused", "unloaded") for place in self.places)
        return bool(self.places) and not self.missing and is_ready

    @property
    def refused(self) -> tuple[ModelAtSite, ...]:
        """Sites that will not serve it as it is."""
        if self.replicas:
            return ()
        return tuple(place for place in self.places if place.state in ("refused", "unloaded"))

    def lacks_only(self, sites: set[str]) -> bool:
        """Whether it would be settled if these sites were ready."""
        others = [place for place in self.places if place.name not in sites]
        places = (*others, *(ModelAtSite(name=name, state="ready", reason="", service_us=0) for name in sites))
        return replace(self, places=places, missing=tuple({*self.missing} - sites)).is_settled

    def __str__(self) -> str:
        """One line for a person."""
        parts = [f"{place.name} {place.state}" for place in self.places]
        parts += [f"{name} not yet" for name in self.missing]
        if len(parts) > ROWS_MAX:
            parts.sort(key=lambda part: part.endswith(" ready"))
        return abridged(parts, ROWS_MAX) or "nowhere yet"


@dataclass(frozen=True, slots=True)
class WaitResult:
    """How the wait has ended."""

    is_ready: bool
    """Whether the sites that the push is for serve the version, and none fails."""
    sites: tuple[ModelAtSite, ...]
    """The version's ``sites`` in ``/1/models``."""
    ready: tuple[str, ...]
    """The sites that the push is for, and that serve it."""
    paused: tuple[str, ...]
    """The sites that wait for their hours for transfers."""
    took_s: float
    failure: AtollError | None = None
    """Why the push has failed, although the version is published."""


def read_site_ids(client: AdminClient) -> dict[str, str]:
    """Return the id of each site, by its name."""
    return {row.name: row.site for row in list_members(client)}


def _present_names(client: AdminClient, site_ids: dict[str, str]) -> tuple[str, ...]:
    """Return the names of these sites, which may have been renamed during the push."""
    present = read_site_ids(client)
    names = {site: name for name, site in present.items()}
    return tuple(name if name in present else names.get(site, name) for name, site in site_ids.items())


def wait_until_served(
    caller: Caller,
    patience: WaitTimeouts,
    site_ids: dict[str, str],
    deployment: Deployment,
    version: ModelVersion,
    limit: WaitLimit | None = None,
) -> WaitResult:
    """Wait until the version is ready at these sites, or waiting longer is of no use.

    ``limit``: that of a longer wait, of which this is a part.
    """
    client, limit = caller.client, limit or patience.begin()
    expected, seen = tuple(site_ids), set(site_ids)
    before, progress = time.monotonic(), DownloadWatch(client, version.name, version.version, limit)
    paused: list[str] = []
    while True:
        asked_at = time.monotonic()
        listed = list_versions(client, version.name)
        if patience.skips_lost_sites:
            expected = _without_lost_sites(client, expected)
        pause_s = max(POLL_S, POLL_RATIO * (time.monotonic() - asked_at))
        _require_ours(listed, version)
        places = _places(listed, version.name, version.version)
        if new_names := {place.name for place in places} - seen:
            expected, seen = _present_names(client, site_ids), seen | new_names
        state = judge_readiness(places, expected, deployment, version)
        took_s = time.monotonic() - before
        may_recover = patience.may_return_files and took_s < min(FETCH_AGAIN_S, patience.timeout_s)
        if state.is_settled and not (may_recover and _is_recovering(client, state, version)):
            break
        limit.note_count((version.name, "ready"), sum(place.state == "ready" for place in places))
        if progress.update() and not limit.is_over:
            caller.reporter.progress("\n".join(progress.lines()))
        late = progress.paused_beyond(0 if patience.allows_paused else limit.left_s) & {*expected}
        paused = sorted(late) if state.lacks_only(late) else []
        if paused or limit.is_over:
            break
        time.sleep(pause_s)
    caller.reporter.progress("")
    is_ready = state.is_settled and not state.refused and all(place.state != "failing" for place in places)
    ready = tuple(place.name for place in state.places if place.state == "ready")
    served = WaitResult(is_ready, places, ready, tuple(paused), took_s)
    _note_not_serving(place for place in places if place.name in expected and place not in state.refused)
    named = f"{version.name}:{version.version}"
    _warn_if_all_drained(client, named, ready)
    try:
        _report_refusals(client, state, deployment)
        if paused:
            _report_paused(patience, named, paused, progress)
        elif not state.is_settled:
            details = str(state), *progress.lines(), open_scaling_reports(client).why_unplaced(deployment)
            return replace(served, failure=_timed_out(named, patience, limit, details))
    except AtollError as error:
        return replace(served, failure=error)
    return served


def _is_recovering(client: AdminClient, state: Readiness, version: ModelVersion) -> bool:
    """Whether the first site that refuses has only missed the files, or has just got them."""
    if not state.refused:
        return False
    present = ask_reason(client, state.refused[0], f"{version.name}:{version.version}")
    reason = present or state.refused[0].reason
    return present in RECOVERED or any(words in reason for words in FETCH_FAILURES)


def ask_reason(client: AdminClient, place: ModelAtSite, model: str) -> str | None:
    """Return the full and present reason of a site that refuses; None if it does not tell."""
    if place.state == "refused":
        with contextlib.suppress(AtollError):
            return RefusalReason.read(client.get("/1/publishing/reason", site=place.name, model=model)).reason
    return None


def _without_lost_sites(client: AdminClient, expected: tuple[str, ...]) -> tuple[str, ...]:
    members = list_members(client)
    lost = {member.name for member in members if member.status in ("dead", "left")}.intersection(expected)
    if not lost or len(lost) == len(expected):
        return expected
    note(f"atoll: not waiting for {abridged([*map(clean, sorted(lost))], NAMES_SHOWN_MAX)}, which went off meanwhile")
    return tuple(name for name in expected if name not in lost)


def _warn_if_all_drained(client: AdminClient, named: str, ready: Sequence[str]) -> None:
    members = list_members(client) if ready else []
    if ready and {member.name for member in members if member.status == "draining"}.issuperset(ready):
        names = abridged([*map(clean, ready)], NAMES_SHOWN_MAX)
        note(f"atoll: WARNING: only drained sites have {named} ({names}); other sites use it after `atoll undrain`")


def _timed_out(named: str, patience: WaitTimeouts, limit: WaitLimit, details: Iterable[str]) -> AtollError:
    return AtollError(
        f"{named} is not ready everywhere after {limit}",
        why="; ".join(filter(None, details)),
        mend=f"downloads go on, and {patience.advice}; check later with `atoll model status`;"
        " `atoll members` shows which sites are alive",
    )


def _report_refusals(client: AdminClient, state: Readiness, deployment: Deployment) -> None:
    """Raise a site's refusal, or only note it if the site just waits for its operator."""
    for place in state.refused:
        refusal = _refusal(client, place, f"{deployment.model}:{deployment.version}")
        is_passed_over = LACKS_PACKAGES in refusal.why and not deployment.sites and state.refused != state.places
        if APPROVES not in refusal.why and not is_passed_over:
            raise refusal
        note(f"atoll: {clean(place.name)} does not serve it yet: {refusal.why}")


def _note_not_serving(places: Iterable[ModelAtSite]) -> None:
    for place in places:
        if place.state == "unloaded":
            note(f"atoll: {clean(place.name)} does not serve it: {clean(place.reason)}")
        elif place.state == "failing":
            note(f"atoll: it is failing at {clean(place.name)}: {clean(place.reason)}")


def _report_paused(patience: WaitTimeouts, named: str, paused: Sequence[str], progress: DownloadWatch) -> None:
    """Name the sites that wait for their hours. That fails by default: scripts take exit code 0 for "ready"."""
    names = abridged([*map(clean, paused)], NAMES_SHOWN_MAX)
    if not patience.allows_paused:
        raise AtollError(
            f"{named} is not ready everywhere: the hours for transfers at {names} begin only after"
            f" the timeout of {span(patience.timeout_s)}",
            why="; ".join(progress.lines()),
            mend="--allow-paused counts this as success; check later with `atoll model status`",
        )
    note(f"atoll: {names} will fetch it in the hours for transfers; see atoll model status")


def _refusal(client: AdminClient, place: ModelAtSite, model: str) -> AtollError:
    """Why a site does not serve the model; the site is asked for the full reason."""
    reason = (ask_reason(client, place, model) or place.reason).partition(REMOVES)[0]
    mend = (
        f"correct the model and push it as the next version; atoll model remove {model} takes this one out of service"
    )
    if place.state == "unloaded":
        mend = f"run at that site: atoll model load {model.partition(':')[0]}"
    elif LACKS_PACKAGES in reason:
        mend = "until then, that site forwards requests to the sites that serve the model"
    elif "does not fit its Python" in reason:
        # Installing the package there may be impossible: its version need not exist for that Python.
        mend = "make the model with the package versions of that site, and push it at a site that lacks them"
    elif any(words in reason for words in ("lacks the package", "is not installed here", "needs PyTorch")):
        mend = "install it there, into the agent's environment, and restart the agent"
    elif "does not have the task" in reason:
        mend = "until that site is upgraded, it forwards requests to the sites that serve the model"
    elif "serving.model_gpus" in reason:
        reason, _, mend = clean(reason).rpartition("; ")
    elif "needs a GPU" in reason or "needs GPUs" in reason:
        mend = f"choose sites whose GPUs suit it: atoll model deploy {model} --sites NAMES"
    elif reason.startswith("its base "):
        mend = "`atoll model status` shows the base; until that is served there, the site forwards requests"
    elif "cannot be fetched" in reason:
        mend = "once that is fixed, the site continues by itself; the other sites do not wait for it"
    return AtollError(f"{clean(place.name)} refuses {model}", why=clean(reason), mend=mend)


def _require_ours(rows: Sequence[ListedVersion], version: ModelVersion) -> None:
    """Check that nobody has published other bytes under this version at the same time.

    Raises:
        Refused: somebody has; the bytes that were published first count.
    """
    for row in rows:
        if row.version == version.version and blobs_in(row) != version.files:
            taken = [row.version for row in rows]
            raise content_differs(version.name, version.version, taken)


def judge_readiness(
    places: Sequence[ModelAtSite], expected: Sequence[str], deployment: Deployment, version: ModelVersion
) -> Readiness:
    """Return how far the sites are that the push is for; what others have done with the model does not count."""
    wanted = {*expected}
    # A push for all sites is not for one whose operator has unloaded the model, unless there is no other.
    unloaded = {place.name for place in places if place.state == "unloaded"} - {*deployment.sites}
    wanted = wanted - unloaded or wanted
    needs = deployment.accelerator, deployment.memory_bytes_min, deployment.power_free_w_min
    # Only the sites know which of them meet these needs.
    is_open = deployment.replicas or version.kind.needs_upstream or any(needs)
    missing = () if is_open else tuple(sorted(wanted - {place.name for place in places}))
    own = tuple(place for place in places if place.name in wanted)
    return Readiness(own, missing, deployment.replicas, version.kind.needs_sandbox)


def _places(rows: Sequence[ListedVersion], name: str, version: str) -> tuple[ModelAtSite, ...]:
    """Where ``name:version`` stands.

    Raises:
        NotFound: it is not listed, though it was just published.
    """
    for row in rows:
        if (row.name, row.version) == (name, version):
            return tuple(row.sites)
    raise NotFound(f"{name}:{version} is not in the catalog", why="it was published a moment ago")
