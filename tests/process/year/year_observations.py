"""Reads from a running site what the checks compare."""

import base64
from collections import Counter
from contextlib import suppress

import psutil
from year_fleet import Fleet, YearSite
from year_plan import RELEASED
from year_traffic import infer

from agent.audit.hash_chain import AuditEntry, Sealed
from agent.wire.messagepack_codec import unpack

AUDIT_ENTRY_BYTES, EVENT_BYTES = 500, 400
"""The audit log and the outbox grow by design, up to limits that no run reaches."""


def allowed(fleet: Fleet, site: YearSite) -> dict:
    """Whose tokens work, and the applications' shares."""
    found = {one["name"]: infer(site, "scale", one["token"])[0] for one in fleet.admins}
    settings = {one["key"]: one["value"] for one in site.get("/1/settings")["settings"]}
    return found | {"shares": settings["serving.shares"]}


def shared_state(fleet: Fleet, site: YearSite) -> dict:
    """What all sites must agree on."""
    found = {f"{one['kind']} {one['name']}": one["signature"][:16] for one in site.get("/1/documents")["documents"]}
    found["trust"] = site.get("/1/trust")["head"]
    status, answer = infer(site, "scale", fleet.token)
    found["scale"] = answer.get("model_version", status)
    if not site.program:  # the previous release has no standing jobs
        status, answer = site.ask("/v2/models/risk/ask", fleet.token, [{"age": 10}, {"age": 90}])
        found["risk"] = answer if status == 200 else status
    return found | allowed(fleet, site)


def own_state(fleet: Fleet, site: YearSite) -> dict:
    """What the site serves, allows and has spent."""
    found = shared_state(fleet, site) | charges(site)
    if site.name in RELEASED:  # other sites answer for it
        found.pop("risk", None)
    return found


def versions_on_trial(site: YearSite):
    for rollout in site.get("/1/rollouts")["rollouts"]:
        if any((one["name"], one["stage"]) == (site.name, "trying") for wave in rollout["waves"] for one in wave):
            yield f"it still tries {rollout['model']}"


def charges(site: YearSite) -> dict[str, float]:
    found = {}
    for ledger in site.get("/1/privacy")["datasets"]:
        if ledger["spent"]:
            found["epsilon"] = ledger["spent"]
            found |= {f"updates of {one['name']}": one["updates"] for one in ledger["accounts"]}
    return found


def counted_updates(job: dict, site: YearSite) -> dict[str, int]:
    """What the job's committee says that the site has given, in the form of ``charges``."""
    counted = Counter(one["name"] for row in job["rounds_done"] for one in row["counted"])
    return {f"updates of {job['id']}": counted[site.name]}


def audit_entries(site: YearSite) -> list[dict]:
    found = []
    while rows := site.get("/1/audit/entries", after=str(found[-1]["sequence"] if found else 0))["rows"]:
        found += rows
    return found


def audited_requests(entries: list[dict]) -> set[str]:
    decisions = (unpack(AuditEntry, unpack(Sealed, base64.b64decode(one["entry"])).body).decision for one in entries)
    return {one.subject for one in decisions if one.kind == "forward"}


def resources(site: YearSite, entries: int, events: int) -> dict[tuple[str, str], int]:
    """Amounts by resource and user. A restarted process is a new user."""
    found = Counter({("disk", site.name): -entries * AUDIT_ENTRY_BYTES - events * EVENT_BYTES})
    for path in site.state_dir.rglob("*"):
        with suppress(FileNotFoundError):
            found["disk", site.name] += path.stat().st_blocks * 512
    names = {row["pid"]: row["name"] for row in site.get("/1/status")["processes"]}
    for process in (psutil.Process(site.process.pid), *site.children()):
        with suppress(psutil.NoSuchProcess):
            memory, user = process.memory_info(), f"{names.get(process.pid, 'process')} {process.pid} of {site.name}"
            found["memory", user], found["files", user] = memory.rss - memory.shared, process.num_fds()
    return found
