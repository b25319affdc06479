"""The basic routes of the admin API, answered by a fake site."""

from agent.daemon.health.commands import AdminCommands
from agent.daemon.health.doctor import AdminDoctor
from agent.daemon.health.status import AdminStatus
from agent.daemon.jobs.jobs import AdminJobs
from agent.daemon.mesh.members import AdminMembers
from agent.daemon.models.loading import AdminModels
from agent.daemon.storage.blob_maintenance import AdminBlobs
from agent.daemon.storage.resumable_uploads import ResumableUploads
from agent.daemon.trust.certificate_renewal import CertificateRenewal
from agent.daemon.trust.join_server import JoinServer

PARTS = (
    AdminBlobs,
    AdminCommands,
    AdminDoctor,
    AdminJobs,
    AdminMembers,
    AdminModels,
    AdminStatus,
    CertificateRenewal,
    JoinServer,
)


def basic_routes(site):
    """``site`` has the methods of ``PARTS`` that the test needs."""
    site.uploads = ResumableUploads(None, None, None)  # only logins use its route
    site._uploaders = []
    return [route for part in PARTS for route in part.routes(site)]
