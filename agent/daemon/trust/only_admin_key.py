"""The advice to a site whose disk may hold the cluster's only admin key."""

from pathlib import Path

from agent.daemon.core.findings import Audience, Finding
from agent.logic.identity.admin_names import admin_title
from agent.logic.identity.trust_log import TrustLog


def advice(trust: TrustLog, own: bytes | None, file: Path) -> list[Finding]:
    """``own``: the id of the admin key that was in ``file`` at the start."""
    if own is None or set(trust.admins()) != {own} or not file.exists():
        return []
    evidence = (
        f"{admin_title(own, trust.admin_names())} is the only admin, and its key is on this machine; if it is lost,"
        " no change can be signed until the root key has added another"
    )
    remedy = (
        "on another machine: atoll admin key --out FILE; then, with the root key: atoll admin add PUBLIC --name NAME"
    )
    return [Finding("only-admin-key", "advice", evidence, remedy, readers=Audience.DOCTOR)]
