"""Deploys what an earlier start has pushed, and withdraws the models that nobody serves any more."""

import json
import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from agent.cli.serve.local_site import POLL_S, LocalSite
from agent.cli.shared.catalog_document_submission import find_body, submit_bodies
from agent.cli.shared.download_progress import DownloadWatch
from agent.cli.shared.output import clean
from agent.cli.shared.wait_limit import WaitLimit
from agent.drivers.system import keystore
from agent.drivers.system.clock import monotonic_s
from agent.drivers.system.state_files import read_state_file, replace_file, require_type
from agent.foundation.errors import AtollError, Corruption
from agent.wire.answers.catalog import NextStamp
from agent.wire.answers.models import ModelList
from agent.wire.catalog_documents import Body, Deployment, ModelVersion

PUSHES_KEPT = 4
"""For each name: enough to compare a few precisions. Older versions are retired, so that the site frees their disk."""
PATIENCE_S = 600.0
"""Without progress, unless the user gives a time limit."""
FILES_WAIT_S = 10.0
"""A version that has not begun to load by then lacks its files or its program."""

Pushes = dict[str, list[str]]
"""The version and its digest for each fingerprint, the latest last."""


def was_pushed(site: LocalSite, name: str, fingerprint: str) -> bool:
    """Whether an earlier start has pushed the model with this fingerprint."""
    return fingerprint in _read_pushes(site, name)


def is_deployed(site: LocalSite, name: str, fingerprint: str) -> bool:
    """Whether the site serves what was pushed with this fingerprint."""
    deployment = find_body(site.admin, Deployment, "deployment", name)
    number, _ = _read_pushes(site, name).get(fingerprint, ("", ""))
    return deployment is not None and deployment.is_active and deployment.version == number


def withdraw_unused(site: LocalSite, *others: str) -> None:
    """Free the memory of the models of earlier users, and of ``others``. Hold the change lock meanwhile.

    In a cluster nothing is withdrawn: the other sites would lose the model too, whenever this machine shuts down.
    """
    unused = site.unused_models()
    for name in unused:
        remember_interrupted(site, name)
    if site.folder.is_in_cluster():
        return
    found = (find_body(site.admin, Deployment, "deployment", name) for name in (*unused, *others))
    own = (deployment for deployment in found if deployment and deployment.is_active and _is_own(site, deployment))
    _submit(site, [replace(deployment, is_active=False) for deployment in own])


def receipt_file(site: LocalSite, name: str) -> Path:
    """Return where a push notes what it is about to publish."""
    return site.folder.models / f"{name}.receipt"


def remember_interrupted(site: LocalSite, name: str) -> None:
    """Note what a failed or killed push has deployed, which would pass for a model that was pushed by hand."""
    receipt = None
    with suppress(Corruption):  # the model is then left alone
        receipt = read_state_file(receipt_file(site, name), json.loads, "delete it")
    version = _deployed_version(site, name) if receipt else None
    if version and receipt == [version.version, version.manifest.hex()]:
        remember_deployed(site, name, "")
    receipt_file(site, name).unlink(missing_ok=True)


def is_pushed_by_hand(site: LocalSite, name: str) -> bool:
    """Whether the site serves a model of this name that does not come from a user of ``serve``."""
    deployment = find_body(site.admin, Deployment, "deployment", name)
    return deployment is not None and deployment.is_active and not _is_own(site, deployment)


def _is_own(site: LocalSite, deployment: Deployment) -> bool:
    return any(number == deployment.version for number, _ in _read_pushes(site, deployment.model).values())


def deploy_again(site: LocalSite, name: str, fingerprint: str, timeout_s: float | None) -> bool:
    """Serve the version that was pushed with this fingerprint; False if a push is needed after all.

    Raises:
        AtollError: it is still loading after ``timeout_s``.
    """
    number, digest = _read_pushes(site, name).get(fingerprint, ("", ""))
    version = find_body(site.admin, ModelVersion, "model", f"{name}:{number}") if number else None
    if version is None or version.is_retired or version.manifest.hex() != digest:
        return False
    wanted = Deployment(name, number, ())
    if find_body(site.admin, Deployment, "deployment", name) != wanted:
        now_ms = NextStamp.read(site.admin.get("/1/stamp")).wall_ms
        _submit(site, [replace(version, expected_tensors=b"", tensors_confirmed_ms=now_ms), wanted])
    return not _why_not_ready(site, name, number, timeout_s)


def require_ready(site: LocalSite, name: str, number: str, timeout_s: float | None) -> None:
    """Wait until this site serves the version, whatever the other sites do; raises ``AtollError`` if it does not."""
    if why := _why_not_ready(site, name, number, timeout_s):
        raise AtollError(f"{name}:{number} is not served here", why=clean(why), mend=f"see {site.folder.log}")


def remember_deployed(site: LocalSite, name: str, fingerprint: str) -> str:
    """Note that the deployed version comes from this fingerprint, and return that version."""
    version = _deployed_version(site, name)
    if not version:
        raise AtollError(f"{name} is not deployed", why="another command has changed it meanwhile", mend="try again")
    pushes = _read_pushes(site, name)
    key = fingerprint or f"version {version.version}"
    pushes.pop(key, None)
    pushes[key] = [version.version, version.manifest.hex()]
    kept = dict([*pushes.items()][-PUSHES_KEPT:])
    dropped = {number for number, _ in pushes.values()} - {number for number, _ in kept.values()}
    found = (find_body(site.admin, ModelVersion, "model", f"{name}:{number}") for number in sorted(dropped))
    _submit(site, [replace(old, is_retired=True) for old in found if old])
    replace_file(_pushes_file(site, name), json.dumps(kept).encode())
    receipt_file(site, name).unlink(missing_ok=True)
    return version.version


def _deployed_version(site: LocalSite, name: str) -> ModelVersion | None:
    deployment = find_body(site.admin, Deployment, "deployment", name)
    if deployment is None:
        return None
    return find_body(site.admin, ModelVersion, "model", f"{name}:{deployment.version}")


def _why_not_ready(site: LocalSite, name: str, number: str, timeout_s: float | None) -> str:
    own = site.wait_until_ready().name
    began_at = monotonic_s()
    limit = WaitLimit.given_or(timeout_s, PATIENCE_S)
    watch = DownloadWatch(site.admin, name, number, limit, is_only_here=True)
    while not limit.is_over:
        waited_s = monotonic_s() - began_at
        rows = ModelList.read(site.admin.get("/1/models", model=name)).models
        here = [place for row in rows if row.version == number for place in row.sites if place.name == own]
        state, reason = (here[0].state, here[0].reason) if here else ("", "")
        if state == "ready":
            return ""
        watch.update()
        if state == "refused" or (state != "loading" and waited_s > FILES_WAIT_S and not watch.is_moving):
            return reason or "the site has not begun to load it"
        time.sleep(POLL_S + waited_s / 50)  # a long load needs the processor more than the questions do
    raise AtollError(f"{name}:{number} is not ready after {limit}", mend="give a longer --timeout")


def _submit(site: LocalSite, bodies: list[Body]) -> None:
    if bodies:
        submit_bodies(site.admin, keystore.load_admin(site.admin_key), bodies)


def _pushes_file(site: LocalSite, name: str) -> Path:
    return site.folder.models / f"{name}.json"


def _read_pushes(site: LocalSite, name: str) -> Pushes:
    with suppress(Corruption):  # it only saves time, and the next push writes it again
        return read_state_file(_pushes_file(site, name), _decode_pushes, "delete it") or {}
    return {}


def _decode_pushes(content: bytes) -> Pushes:
    pushes = json.loads(content).items()
    return {key: [require_type(number, str), require_type(digest, str)] for key, (number, digest) in pushes}
