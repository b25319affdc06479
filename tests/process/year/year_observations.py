"""Reads from a running site what the checks compare."""

import base64
import json
from collections import Counter
from contextlib import suppress
from pathlib import Path

import psutil
from year_fleet import Fleet, YearSite
from year_plan import RELEASED
from year_traffic import infer

from agent.logic.audit.hash_chain import AuditEntry, SignedEntry
from agent.wire.messagepack_codec import unpack

AUDIT_ENTRY_BYTES, EVENT_BYTES = 500, 400
"""The audit log and the outbox grow by design, up to limits that no run reaches."""
GROWING_FOLDERS = {"backups", "former-audit-logs"}
"""These have copies of audit logs. The number of backups has a check of its own."""
WAL_BYTES = {"atoll.db-wal": 4 << 20, "outbox.db-wal": 1 << 20}
"""SQLite's logs start empty and fill up to their checkpoint, over many steps. Only more than that is growth."""
LASTING_STEPS = 3
"""A relay's connections come and go by the dozen, which would hide or fake a leak. A leaked file stays open."""


def allowed(fleet: Fleet, site: YearSite) -> dict:
    """Whose tokens work, and the applications' shares."""
    found = {admin["name"]: infer(site, "scale", admin["token"])[0] for admin in fleet.admins}
    settings = {setting["key"]: setting["value"] for setting in site.get("/1/settings")["settings"]}
    return found | {"shares": settings["serving.shares"]}


def shared_state(fleet: Fleet, site: YearSite) -> dict:
    """What all sites must agree on."""
    found = {
        f"{document['kind']} {document['name']}": document["signature"][:16]
        for document in site.get("/1/documents")["documents"]
    }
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
        if any((row["name"], row["stage"]) == (site.name, "trying") for wave in rollout["waves"] for row in wave):
            yield f"it still tries {rollout['model']}"


def charges(site: YearSite) -> dict[str, float]:
    found = {}
    for ledger in site.get("/1/privacy")["datasets"]:
        if ledger["spent"]:
            found["epsilon"] = ledger["spent"]
            found |= {f"updates of {account['name']}": account["updates"] for account in ledger["accounts"]}
    return found


def budgets(site: YearSite) -> dict[str, dict]:
    return {ledger["dataset"]: ledger for ledger in site.get("/1/privacy")["datasets"] if ledger["epsilon_total"]}


def last_backup_at(site: YearSite) -> float:
    """When the newest backup was made that another site holds."""
    held = (backup for backup in site.get("/1/backups")["backups"] if set(backup["holders"]) - {site.name})
    return max((backup["made_at"] for backup in held), default=0.0)


def counted_updates(job: dict, site: YearSite) -> dict[str, int]:
    """What the job's committee says that the site has given, in the form of ``charges``."""
    counted = Counter(update["name"] for row in job["rounds_done"] for update in row["counted"])
    return {f"updates of {job['id']}": counted[site.name]}


def audit_entries(site: YearSite) -> list[dict]:
    found = []
    while rows := site.get("/1/audit/entries", after=str(found[-1]["sequence"] if found else 0))["rows"]:
        found += rows
    return found


def former_audit_entries(site: YearSite) -> list[dict]:
    """The entries that the site has signed with the keys from before its recoveries."""
    exports = site.identity_dir.glob("former-audit-logs/*.jsonl")
    return [json.loads(line) for export in exports for line in export.read_text().splitlines()[1:]]


def audited_requests(entries: list[dict]) -> set[str]:
    decisions = (
        unpack(AuditEntry, unpack(SignedEntry, base64.b64decode(entry["entry"])).body).decision for entry in entries
    )
    return {decision.subject for decision in decisions if decision.kind == "forward"}


def lasting_files(pid: int, ages: dict[tuple, int]) -> int:
    """Count the files that were open at the last ``LASTING_STEPS`` calls too. This updates ``ages``."""
    before = ages.copy()
    ages.clear()
    for path in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            file = path.name, path.stat().st_ino
            ages[file] = before.get(file, -1) + 1
    return sum(age >= LASTING_STEPS for age in ages.values())


def resources(site: YearSite, entries: int, events: int, file_ages: dict[str, dict]) -> dict[tuple[str, str], int]:
    """Amounts by resource and user. A restarted process is a new user."""
    found = Counter({("disk", site.name): -entries * AUDIT_ENTRY_BYTES - events * EVENT_BYTES})
    # A site may hold any number of the versions that the admin keeps, but has to delete the retired ones.
    kept = {model["digest"] for model in site.get("/1/models")["models"] if not model["is_retired"]}
    for path in site.state_dir.rglob("*"):
        if path.name in kept or GROWING_FOLDERS.intersection(path.relative_to(site.state_dir).parts):
            continue
        with suppress(FileNotFoundError):
            found["disk", site.name] += max(path.stat().st_blocks * 512 - WAL_BYTES.get(path.name, 0), 0)
    names = {row["pid"]: row["name"] for row in site.get("/1/status")["processes"]}
    for process in (psutil.Process(site.process.pid), *site.children()):
        with suppress(psutil.NoSuchProcess, FileNotFoundError, ProcessLookupError):
            memory, user = process.memory_info(), f"{names.get(process.pid, 'process')} {process.pid} of {site.name}"
            found["memory", user] = memory.rss - memory.shared
            found["files", user] = lasting_files(process.pid, file_ages[user])
    return found
