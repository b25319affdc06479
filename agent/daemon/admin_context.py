"""The parts of other features that the status, the doctor, the alerts and the web UI read and change."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Self

from agent.daemon.audit.egress import AdminEgressAudit
from agent.daemon.audit.feature import AuditFeature
from agent.daemon.audit.witnessing import AuditWitnessing
from agent.daemon.core.effect_runner import EffectRunner
from agent.daemon.core.feature_interface import Core
from agent.daemon.core.listen_checks import host_port
from agent.daemon.core.state_machine_driver import Driver
from agent.daemon.hardware.feature import HardwareFeature
from agent.daemon.hardware.machine_sensors import MachineSensors
from agent.daemon.jobs.feature import JobsFeature
from agent.daemon.jobs.jobs import AdminJobs
from agent.daemon.jobs.results import AdminJobResults
from agent.daemon.mesh.feature import MeshFeature
from agent.daemon.mesh.members import AdminMembers
from agent.daemon.mesh.monthly_traffic import MonthlyTraffic
from agent.daemon.mesh.network_status import AdminNetwork
from agent.daemon.models.application_tokens import AdminApplications
from agent.daemon.models.cluster_request_stats import ClusterModelRequests
from agent.daemon.models.feature import ModelsFeature
from agent.daemon.models.loading import AdminModels
from agent.daemon.models.serving_supervisor import GatewayProcess
from agent.daemon.trust.certificate_renewal import CertificateRenewal
from agent.daemon.trust.feature import TrustFeature
from agent.daemon.trust.log_commands import AdminTrust
from agent.drivers.database.audit_log import AuditLog
from agent.drivers.database.store import Store
from agent.drivers.mesh.mdns import Mdns
from agent.drivers.training.processes import Trainers
from agent.foundation.ids import SiteId
from agent.hardware.runtime_settings import Hardware
from agent.identity.trust_log import TrustLog
from agent.site.site import Site


@dataclass(slots=True)
class AdminContext:
    """Built once at the start; its parts live as long as the admin socket."""

    site: Site
    driver: Driver
    effect_runner: EffectRunner
    store: Store
    inference: GatewayProcess
    audit: AuditLog
    witnessing: AuditWitnessing
    egress: AdminEgressAudit
    trainers: Trainers
    trust: TrustLog
    renewing: CertificateRenewal
    admin_trust: AdminTrust
    models: AdminModels
    applications: AdminApplications
    model_requests: ClusterModelRequests
    hardware: Hardware
    mdns: Mdns | None
    sensors: MachineSensors
    traffic: MonthlyTraffic
    members: AdminMembers
    network: AdminNetwork
    jobs: AdminJobs
    results: AdminJobResults
    http: str
    needs_restart: Callable[[], tuple[str, ...]]
    """The keys of changed settings that are not in effect yet."""
    settings_reasons: Callable[[], list[str]]
    """Why settings of the catalog are not in effect here."""
    stop: Callable[[], None]
    started_at: float
    why_not_ready: Callable[[], str]
    """Why the site is not ready yet; empty once it is."""
    obstacles: Callable[[], dict[SiteId, str]]
    """Why living members cannot be called from here, by site."""

    @classmethod
    def of(
        cls,
        core: Core,
        trust: TrustFeature,
        audit: AuditFeature,
        mesh: MeshFeature,
        jobs: JobsFeature,
        models: ModelsFeature,
        hardware: HardwareFeature,
    ) -> Self:
        """Collect the parts of these features."""
        lifecycle, listen = core.lifecycle, core.settings.listen
        return cls(
            site=core.site,
            driver=core.driver,
            effect_runner=core.effect_runner,
            store=core.store,
            trainers=core.trainers,
            hardware=core.hardware,
            obstacles=core.obstacles,
            http=host_port(listen.http_host, listen.http_port),
            needs_restart=lambda: core.reloading.needs_restart,
            settings_reasons=core.settings_reasons,
            stop=lifecycle.stop,
            started_at=lifecycle.started_at,
            why_not_ready=lambda: lifecycle.why_not_ready,
            trust=core.site.trust,
            renewing=trust.renewing,
            admin_trust=trust.admin,
            audit=audit.log,
            witnessing=audit.witnessing,
            egress=audit.egress,
            mdns=mesh.mdns,
            traffic=mesh.traffic,
            members=mesh.members,
            network=mesh.network,
            jobs=jobs.jobs,
            results=jobs.results,
            inference=models.inference,
            models=models.admin,
            applications=models.applications,
            model_requests=models.requests,
            sensors=hardware.sensors,
        )

    def store_troubles(self) -> list[str]:
        """What is wrong with the database or its disk."""
        found = [str(finding) for finding in self.store.findings]
        if self.driver.fault:
            found.append(f"the disk refuses writes: {self.driver.fault}")
        return found
