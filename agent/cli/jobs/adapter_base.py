"""Checks the published model that a job's ``publish_base`` names."""

# ruff: noqa: ARG002 - the subclass uses the arguments

from pathlib import Path

from agent.cli.shared.client import AdminClient
from agent.foundation.errors import UsageError
from agent.logic.federation.job_spec import JobSpec
from agent.logic.training.trainer_messages import AdapterOutline
from agent.wire.catalog_documents import ModelVersion


class AdapterBaseChecks:
    """Refuses such a job. A feature replaces it."""

    def find_base(self, client: AdminClient, spec: JobSpec, job_file: Path) -> ModelVersion:
        """Return the version that the adapter will be bound to. It needs no file of the job's ``base``.

        Raises:
            AtollError: there is none, it takes no adapters, or its name is that of another model than ``base``.
        """
        raise UsageError("this program was built without adapters", mend="submit the job elsewhere")

    def check_fit(self, base: ModelVersion, adapter: AdapterOutline | None) -> None:
        """Raise ``UsageError`` if the adapter has other shapes; it is None if this machine cannot build it."""
