"""Checks the ``publish_base`` of a job as ``atoll model push --base`` checks a base."""

import json
import re
from pathlib import Path

from agent.cli.jobs.adapter_base import AdapterBaseChecks
from agent.cli.models.hugging_face.download import is_on_hub
from agent.cli.shared.client import AdminClient
from agent.cli.shared.output import clean
from agent.cli.shared.reporting import note
from agent.features.model_servers.cli.adapter_format import check_modules, find_base, list_names
from agent.features.model_servers.logic.lora_checks import check_base_name, check_takes_adapters
from agent.foundation.errors import UsageError
from agent.logic.federation.job_spec import JobSpec
from agent.logic.training.trainer_messages import AdapterOutline
from agent.wire.catalog_documents import ModelVersion

_MEND = "publish the model that the job names as base, and name that as publish_base"


class JobAdapterBase(AdapterBaseChecks):
    """For bases that an engine serves."""

    def find_base(self, client: AdminClient, spec: JobSpec, job_file: Path) -> ModelVersion:
        """See ``AdapterBaseChecks``."""
        base = find_base(client, spec.publish_base)
        check_takes_adapters(base)
        named, config = f"{base.name}:{base.version}", {"base_model_name_or_path": _name_trained(spec, job_file)}
        if named != spec.publish_base:
            note(f"atoll: the adapter will be bound to {named}")
        try:
            is_same = check_base_name(config, named, list_names(base))
        except UsageError as error:
            mend = f"{_MEND}; if both are one model, copy its files into a directory named base, and name that"
            raise UsageError(error.what, why=error.why, mend=mend) from None
        if not is_same:
            note(
                f"atoll: it cannot be told whether {named} is the model that the job trains on ({clean(spec.base)});"
                " with another one of the same shapes, the adapter responds badly without any error"
            )
        return base

    def check_fit(self, base: ModelVersion, adapter: AdapterOutline | None) -> None:
        """See ``AdapterBaseChecks``."""
        if adapter is None:
            note(f"atoll: the adapter cannot be built here, so only the sites of {base.name} will compare its shapes")
            return
        try:
            check_modules(json.loads(adapter.config), adapter.modules, base)
        except UsageError as error:
            raise UsageError(error.what, why=error.why, mend=_MEND) from None


def _name_trained(spec: JobSpec, job_file: Path) -> str:
    """Return the job's ``base`` as peft would name it: a repository, or a path."""
    if is_on_hub(Path(spec.base)):
        return "/".join(re.split("[/@]", spec.base.partition(":")[2])[:2])
    return str((job_file.parent / spec.base).resolve())
