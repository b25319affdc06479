"""The rules for what a publisher's key may sign, which every site checks, whoever delivers the document.

They depend only on the document and on the ``Publisher``, and never on a clock or on the document that is replaced.
So all sites decide alike, in whatever order documents arrive, and a site that joins after a key has expired still takes
what it has signed before. ``site/publisher_submissions.py`` has the rules that need the catalog or the time.
"""

from dataclasses import replace
from typing import Final

from agent.foundation.errors import Refused
from agent.logic.identity.publishers import KeyHolder, invitation_expired, matches, may_use_model, refusal_at
from agent.logic.identity.submitters import is_own
from agent.wire.catalog_documents import Body, Deployment, Job, ModelVersion, Stamp
from agent.wire.documents.applied_file import FILE, AppliedFile
from agent.wire.documents.fallback import FALLBACK, Fallback, name_fallback
from agent.wire.documents.kinds import key_of
from agent.wire.documents.publisher import KEY_CLAIM, KeyClaim, Publisher
from agent.wire.documents.shared_dataset import DATASET, SharedDataset

MODEL_KINDS: Final = ("model", "deployment", FALLBACK, FILE)
DATED_AHEAD_MS_MAX: Final = 10 * 60 * 1000
"""How much later than its stamp a version may be dated: two sites' clocks may each be five minutes off."""
SITES_SHOWN_MAX: Final = 10


def check_signed(holder: KeyHolder, stamp: Stamp, body: Body) -> None:
    """Raise ``Refused`` unless the key could sign this at the time of the stamp."""
    if holder.is_invitation:
        check_kind(holder, key_of(body).kind)
        _check_claim(holder, stamp, body)
        return
    if (refusal := refusal_at(holder, stamp.wall_ms)) is not None:
        raise refusal
    check_scope(holder, body)
    # A date in the future would outrank every version that a job publishes until then.
    if isinstance(body, ModelVersion) and body.published_ms > stamp.wall_ms + DATED_AHEAD_MS_MAX:
        raise Refused(f"{body.name}:{body.version} is dated later than its signature")


def why_not_signed(holder: KeyHolder, stamp: Stamp, body: Body) -> Refused | None:
    """Return what ``check_signed`` raises."""
    try:
        check_signed(holder, stamp, body)
    except Refused as refusal:
        return refusal
    return None


def _check_claim(holder: KeyHolder, stamp: Stamp, body: Body) -> None:
    """A claim stays valid after its publisher's removal, so that sites still know whose key the removed one was."""
    publisher = holder.publisher
    if not isinstance(body, KeyClaim) or body.name != publisher.name or body.key == publisher.key:
        raise Refused(f"the invitation of {holder.name} may only name a new key for itself")
    if stamp.wall_ms >= 1000 * publisher.claim_by_s:
        raise invitation_expired(publisher)


def check_kind(holder: KeyHolder, kind: str) -> None:
    """Raise ``Refused`` if the key may sign no document of this kind."""
    if holder.is_invitation:
        if kind != KEY_CLAIM:
            raise Refused(f"this is only the invitation of {holder.name}", mend="accept it with atoll login")
    elif kind == "job":
        if not holder.may_submit_jobs:
            raise out_of_scope(holder.publisher, "submit training jobs", "--jobs")
    elif kind == DATASET:
        if not holder.may_submit_jobs:
            raise out_of_scope(holder.publisher, "publish datasets", "--jobs")
    elif kind not in MODEL_KINDS:
        raise out_of_scope(holder.publisher, f"sign a resource of the kind {kind}")


def check_scope(holder: KeyHolder, body: Body) -> None:
    """Raise ``Refused`` unless the body stays within the publisher's names and sites."""
    publisher = holder.publisher
    check_kind(holder, key_of(body).kind)
    if model := model_of(body):
        check_model(publisher, model)
    match body:
        case ModelVersion() if body.kind.needs_upstream:
            check_upstream(publisher, body.upstream_name)
        case ModelVersion() if body.base:
            check_base(publisher, body.base)
        case Deployment():
            check_place(publisher, body)
        case Job():
            _check_job(holder, body)
        case SharedDataset() if not may_use_model(publisher, body.dataset):
            raise out_of_scope(publisher, f"change the dataset {body.dataset}", "--models")
        case Fallback() if body.name != name_fallback(body.requested):
            raise out_of_scope(publisher, f"replace the fallback of {body.name}")
        case Fallback() if not may_build_on(publisher, body.model):
            raise out_of_scope(publisher, f"fall back to {body.model}", "--uses")
        case AppliedFile() if not may_apply_file(publisher, body.name):
            raise Refused(
                f"{publisher.owner} may not apply a file with the name {body.name!r}",
                why="a file's name decides what --prune withdraws",
                mend=f'write name = "{publisher.owner}", or a name that matches {", ".join(publisher.models)}',
            )
        case _:
            pass


def _check_job(holder: KeyHolder, job: Job) -> None:
    publisher = holder.publisher
    if not is_own(job.id, holder.author):
        raise out_of_scope(publisher, f"change the job {job.id}, which another key has submitted")
    if job.publish:
        check_result_place(publisher, deployment_of(job))
    if job.publish_base:
        check_base(publisher, job.publish_base)


def check_result_place(publisher: Publisher, deployment: Deployment) -> None:
    """As ``check_place``, for the ``deployment_of`` a job."""
    if publisher.regions or publisher.tiers:
        raise Refused(
            f"{publisher.owner} may not submit a job that publishes a model",
            why="its sites are given by region or tier, and a job selects sites only by name",
            mend="leave out `publish`, and push the result; or have an admin give this key its sites by name",
        )
    check_place(publisher, deployment)


def check_place(publisher: Publisher, deployment: Deployment) -> None:
    """Raise ``Refused`` unless the deployment selects only sites of the publisher."""
    if place := place_beyond(publisher, deployment):
        raise out_of_scope(publisher, f"deploy {deployment.model} {place}", _place_option(publisher))


def check_present_place(publisher: Publisher, deployment: Deployment) -> None:
    """Raise ``Refused`` if a model is deployed beyond the publisher's sites, so that only an admin may change it."""
    if place := place_beyond(publisher, deployment):
        raise out_of_scope(publisher, f"change {deployment.model}, which is deployed {place}", _place_option(publisher))


def _place_option(publisher: Publisher) -> str:
    return "--sites" if publisher.sites else "--regions" if publisher.regions else "--tiers"


def check_upstream(publisher: Publisher, upstream: str) -> None:
    """Raise ``Refused`` unless the publisher may use this server, for which the site's operator may have to pay."""
    if not matches(upstream, publisher.upstreams):
        raise out_of_scope(publisher, f"publish models of the upstream {upstream}", "--upstreams")


def check_base(publisher: Publisher, base: str) -> None:
    """Raise ``Refused`` unless the publisher may use an adapter's base, which answers all of the adapter's requests."""
    if not may_build_on(publisher, name := base.partition(":")[0]):
        raise out_of_scope(publisher, f"publish an adapter of {name}", "--uses")


def check_model(publisher: Publisher, name: str) -> None:
    """Raise ``Refused`` unless the model is among the publisher's own."""
    if not may_use_model(publisher, name):
        raise out_of_scope(publisher, f"change the model {name}", "--models")


def model_of(body: Body) -> str:
    """Return the name of the model that a document changes; empty if there is none."""
    match body:
        case ModelVersion():
            return body.name
        case Deployment():
            return body.model
        case Fallback():
            return body.requested
        case Job():
            return body.publish
        case _:
            return ""


def deployment_of(job: Job) -> Deployment:
    """Return a deployment that selects the sites which serve the job's model."""
    return Deployment(job.publish, "", job.deploy_sites)


def may_apply_file(publisher: Publisher, name: str) -> bool:
    """Whether the publisher may change the record of the catalog file with this name."""
    return name == publisher.owner or may_use_model(publisher, name)


def may_build_on(publisher: Publisher, name: str) -> bool:
    """Whether the publisher's models may call this model, fall back to it, adapt it, or share its files."""
    return matches(name, (*publisher.models, *publisher.uses))


def place_beyond(publisher: Publisher, deployment: Deployment) -> str:
    """Describe where the deployment may reach beyond the publisher's sites; empty if it cannot."""
    lists = (
        (publisher.sites, deployment.sites, "at every site", "at"),
        (publisher.regions, deployment.regions, "in every region", "in the region"),
        (publisher.tiers, deployment.tiers, "in every tier", "in the tier"),
    )
    for given, selected, everywhere, preposition in lists:
        if given and not selected:
            return everywhere
        if given and (others := set(selected).difference(given)):
            return f"{preposition} {min(others)}"
    return ""


def within_place(publisher: Publisher, deployment: Deployment) -> Deployment:
    """Return the deployment with the publisher's list in the place of each that is empty."""
    return replace(
        deployment,
        sites=deployment.sites or publisher.sites,
        regions=deployment.regions or publisher.regions,
        tiers=deployment.tiers or publisher.tiers,
    )


def describe_place(publisher: Publisher) -> str:
    """Return the publisher's sites in words."""
    sites = ", ".join(publisher.sites[:SITES_SHOWN_MAX]) or "every site"
    if len(publisher.sites) > SITES_SHOWN_MAX:
        sites += f" and {len(publisher.sites) - SITES_SHOWN_MAX} more"
    regions = f" in region {', '.join(publisher.regions)}" if publisher.regions else ""
    tiers = f" of tier {', '.join(publisher.tiers)}" if publisher.tiers else ""
    return sites + regions + tiers


def describe_scope(publisher: Publisher) -> str:
    """Return what the key may do, to follow the word "may"."""
    jobs = ", and submit training jobs" if publisher.may_submit_jobs else ""
    uses = f", and use {', '.join(publisher.uses)}" if publisher.uses else ""
    return f"publish {', '.join(publisher.models)} at {describe_place(publisher)}{jobs}{uses}"


def out_of_scope(publisher: Publisher, action: str, option: str = "") -> Refused:
    """Return the error for something that the key may not do; ``option`` is the one that would allow it."""
    allow = f"stay within that, or ask an admin for more: atoll publisher change {publisher.owner} {option}"
    if option != "--jobs":
        allow += " NAMES"
    return Refused(
        f"{publisher.owner} may not {action}",
        why=f"its key may only {describe_scope(publisher)}",
        mend=allow if option else "have an admin do this",
    )
