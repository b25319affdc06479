"""Shows the operator which models fail their requests, as the gateway has found (``serving.outlier_detection``)."""

from collections.abc import Iterator
from dataclasses import replace

from agent.daemon.core.findings import Audience, Finding, Severity, for_each
from agent.foundation.ids import SiteId
from agent.logic.site.models.awaited_code import code_key
from agent.logic.site.site import Site
from agent.wire.gateway_control_messages import FailingModel, Traffic, model_key

REMEDY = "atoll logs, atoll model logs and an upstream's own log have the errors; successful requests clear this"


def why_failing(traffic: Traffic | None, site: SiteId, key: bytes) -> str:
    """Return how a model at a site fails the requests from here; empty if it does not."""
    for failing in () if traffic is None else traffic.failing:
        if failing.site == site and failing.key == key and not failing.is_one_worker:
            return _reason(failing)
    return ""


def failing_checks(site: Site, traffic: Traffic | None) -> Iterator[Finding]:
    """A model that fails here is a problem. One that fails at another site is advice, since that site must act.

    The alert keys keep their released wording, because sites and receivers store them.
    """
    if traffic is None or not traffic.failing:
        return
    names = _name_versions(site)
    for failing in traffic.failing:
        if (name := names.get(failing.key)) is None:
            continue
        if failing.is_one_worker:
            found = _finding("advice", f"a worker of the model {name} is ejected", failing, REMEDY)
            yield replace(found, alert_key=f"a worker of the model {name} is set aside")
        elif failing.site == site.me:
            what = f"the model {name} is failing here"
            if failing.is_outdated:  # its alert stays open, since nothing has shown that it is over
                yield _finding("not_measured", what, failing, REMEDY, Audience.DOCTOR)
                yield _finding("advice", what, failing, REMEDY, ~Audience.DOCTOR)
            else:
                yield _finding("problem", what, failing, REMEDY)
        elif (identity := site.identities.get(failing.site)) is not None:
            other = identity.claims.name
            member = site.swim.members().get(failing.site)
            is_known_there = member is not None and failing.key in member.failing  # then that site sends the alert
            readers = ~Audience.ALERTS if is_known_there else Audience.ALL
            what = f"the model {name} is failing at {other}, which is ejected while another site can serve it"
            key = f"the model {name} is failing at {other}, which is set aside while another site can answer"
            yield replace(_finding("advice", what, failing, f"atoll doctor {other}", readers), alert_key=key)


def crashing_checks(site: Site, traffic: Traffic | None) -> Iterator[Finding]:
    """Name the applications whose requests keep crashing an engine."""
    if traffic is None or not traffic.crashing:
        return
    names = _name_versions(site)
    sentences = (
        f"the application {crashing.tenant} keeps crashing the engine of {names[crashing.key]}:"
        f" it {'is paused' if crashing.is_paused else 'was paused within the last hour'}"
        for crashing in traffic.crashing
        if crashing.key in names
    )
    remedy = "have its owner change those requests, or revoke its token; atoll model logs has the engine's failures"
    yield from for_each("crashing-applications", "problem", sentences, remedy)


def list_unapproved_code(site: Site) -> dict[str, str]:
    """Return what follows from each job's code that every serving site has refused, by its ``name:version``."""
    awaited = site.versions.awaited_code
    items = site.site_models.items
    lacking = {key: item.version for key, item in items.items() if awaited.is_refused(item.version)}
    deployed = site.versions.deployed() if lacking else {}
    found = {}
    for key, version in lacking.items():
        code = items[code_key(version)]
        former = awaited.find_replaced(key)
        if former is None and deployed.get(version.name) != version.version:
            continue
        answering = model_key(version.name, (former or version).version)
        servers = (m for m in site.swim.members().values() if m.state == "alive" and answering in m.ready)
        if all(code_key(version) in member.refused for member in servers):  # any other may be starting it
            effect = f"version {former.version} still responds" if former else "all requests but tensors fail"
            found[f"{version.name}:{code.version.version}"] = f"no site runs it, so {effect}; {code.reason}"
    return found


def _name_versions(site: Site) -> dict[bytes, str]:
    return {model_key(*version): ":".join(version) for version in site.versions.all_versions()}


def _finding(
    severity: Severity, what: str, failing: FailingModel, remedy: str, readers: Audience = Audience.ALL
) -> Finding:
    return Finding("failing-models", severity, f"{what}: {_reason(failing)}", remedy, readers=readers, alert_key=what)


def _reason(failing: FailingModel) -> str:
    if failing.is_outdated:
        return f"{failing.why}; not measured since, because it has had no request for minutes"
    return failing.why
