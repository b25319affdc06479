"""Atoll from Python, for notebooks and programs (docs/call/python.md).

The names in ``__all__`` are a stable interface. The modules of this package, and all others of ``agent``, are not.
"""

from agent.cli.models.catalog_changes import CatalogChanges, CatalogEntry
from agent.client.client import Client
from agent.client.commands import CommandFailed
from agent.client.job import Job, JobFailed
from agent.client.serving import LocalClient, serve
from agent.foundation.errors import AtollError, Busy, NotFound, OutcomeUnknown, Refused, Unreachable, UsageError

__all__ = [
    "AtollError",
    "Busy",
    "CatalogChanges",
    "CatalogEntry",
    "Client",
    "CommandFailed",
    "Job",
    "JobFailed",
    "LocalClient",
    "NotFound",
    "OutcomeUnknown",
    "Refused",
    "Unreachable",
    "UsageError",
    "serve",
]
