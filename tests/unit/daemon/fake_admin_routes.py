"""The basic routes of the admin API, answered by a fake site."""

from agent.daemon.admin_blob_maintenance import AdminBlobs
from agent.daemon.admin_commands import AdminCommands
from agent.daemon.admin_doctor import AdminDoctor
from agent.daemon.admin_jobs import AdminJobs
from agent.daemon.admin_members import AdminMembers
from agent.daemon.admin_model_loading import AdminModels
from agent.daemon.admin_status import AdminStatus
from agent.daemon.certificate_renewal import CertificateRenewal
from agent.daemon.join_server import JoinServer

PARTS = (
    AdminBlobs, AdminCommands, AdminDoctor, AdminJobs, AdminMembers, AdminModels, AdminStatus,
    CertificateRenewal, JoinServer,
)  # fmt: skip


def basic_routes(site):
    """``site`` has the methods of ``PARTS`` that the test needs."""
    return [route for part in PARTS for route in part.routes(site)]
