"""Refuses a new version whose answers would change their meaning because an option was forgotten.

The options are not inherited, because a retrained model may have other classes, or the same ones in another order.
"""

from agent.cli.models.formats.registry import list_formats
from agent.cli.models.push_options import PushOptions
from agent.cli.shared.catalog_document_submission import find_body
from agent.cli.shared.client import AdminClient
from agent.cli.shared.output import clean
from agent.foundation.errors import UsageError
from agent.wire.catalog_documents import Deployment, ModelVersion


def list_lasting_options(options: PushOptions) -> tuple[str, ...]:
    """Return ``ModelVersion.pushed_with`` for this push."""
    return tuple(name for model_format in list_formats() for name in model_format.list_lasting_options(options))


def check_options_repeated(client: AdminClient, options: PushOptions) -> None:
    """Raise ``UsageError`` if the push lacks an option of the deployed version that matters for its file too."""
    if options.reset_options or options.upstream is not None:
        return
    deployment = find_body(client, Deployment, "deployment", options.name)
    if deployment is None or not deployment.is_active:
        return
    former = find_body(client, ModelVersion, "model", f"{options.name}:{deployment.version}")
    if former is None:
        return
    left_out = [option for option in former.pushed_with if option not in options.pushed_with]
    missing = [f"--{option}" for option in left_out if _matters(option, options, former)]
    if missing:
        flags = clean(" and ".join(missing))
        raise UsageError(
            f"{options.name}:{former.version} was pushed with {flags}, which this push lacks",
            why="applications would get other responses to the same requests",
            mend=f"give {flags} to `atoll model push` again, or --reset-options if you want that change",
        )


def _matters(option: str, options: PushOptions, former: ModelVersion) -> bool:
    if option in options.stated_by_folder:
        return False
    return any(model_format.must_repeat(option, options, former) for model_format in list_formats())
