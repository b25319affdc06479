"""Wires the audit log and its witnesses."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from agent.config.holding_kinds import AUDIT_LOG
from agent.daemon.api.data_provenance import answer_with, no_data
from agent.daemon.api.roles import View
from agent.daemon.audit.egress import AdminEgressAudit, complete_decision
from agent.daemon.audit.retention import AuditRetention
from agent.daemon.audit.routes import routes
from agent.daemon.audit.witnessing import AuditWitnessing
from agent.daemon.core.feature_interface import Core, Feature
from agent.daemon.core.findings import for_each
from agent.daemon.core.holdings import always
from agent.drivers.database.audit_archive import AuditArchive
from agent.drivers.database.audit_log import AuditLog
from agent.drivers.database.deferred_audit_entries import write_deferred
from agent.drivers.system.clock import wall_s
from agent.drivers.system.keystore import SiteKeys
from agent.foundation.ids import SiteId
from agent.logic.audit.admin_commands import command_decision, recovery_decision
from agent.wire.questions import ACCEPT_AUDIT_LOG, DATA_FLOWS

VIEWS = [View("flows", "Data flows", "flows.js", "viewer", position=70, group="Security")]


@dataclass(kw_only=True, eq=False, repr=False)
class AuditFeature(Feature):
    """The audit feature, with the parts that other features use."""

    log: AuditLog
    egress: AdminEgressAudit


async def wire_audit(core: Core, keys: Callable[[], SiteKeys]) -> AuditFeature:
    """Open the log; ``keys`` returns this site's current keys."""
    site = core.site
    archive = AuditArchive(core.store, site.me, core.settings.audit_archive)
    log = await AuditLog.open(
        core.store,
        site=site.me,
        signer=core.signer,
        journal=core.settings.audit_journal,
        archive=archive,
        describe=partial(complete_decision, site),
    )
    core.lifecycle.close_later(log.close)
    witnessing = await AuditWitnessing.open(site, log, core.store, core.mesh, core.signer)
    egress = AdminEgressAudit(site, log, witnessing, keys)
    retention = AuditRetention(core, log, archive, keys)

    def record(question: str, admin: str, sender: SiteId) -> None:
        log.note(command_decision(question, admin, sender), int(wall_s() * 1000))

    core.questions.on_audited = record
    core.effect_runner.on_recovery = lambda recovered: log.note(
        recovery_decision(recovered.job, recovered.round, site.me), int(wall_s() * 1000)
    )
    remedy = (
        "keep both logs (atoll audit export), and ask who had access to that machine; if it was restored"
        " from a backup, `atoll audit accept NAME` ends this"
    )
    return AuditFeature(
        holdings={AUDIT_LOG: always},
        views=VIEWS,
        routes=routes(egress),
        questions=[answer_with(DATA_FLOWS, egress.answer), answer_with(ACCEPT_AUDIT_LOG, witnessing.accept)],
        calls=[witnessing.wrap],
        checks=[no_data(lambda: for_each("audit-log", "problem", witnessing.reasons(), remedy))],
        slow_checks=[no_data(retention.checks)],
        tasks=[partial(write_deferred, core.settings.identity_dir, log), witnessing.run, retention.run],
        log=log,
        egress=egress,
    )
