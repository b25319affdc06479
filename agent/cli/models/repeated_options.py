"""Refuses a new version whose answers would change their meaning because an option was forgotten.

The options are not inherited, because a retrained model may have other classes, or the same ones in another order.
"""

from typing import Final

from agent.cli.models.encoder_conversion import encoder_task
from agent.cli.models.hugging_face.pipeline_conversion import pipeline_task
from agent.cli.models.hugging_face.torch_files import torch_task
from agent.cli.models.language_conversion import is_language_model
from agent.cli.models.push_options import PushOptions
from agent.cli.models.table_files import table_library
from agent.cli.models.table_push import OPTIONS as TABLE_OPTIONS
from agent.cli.shared.catalog_document_submission import find_body
from agent.cli.shared.client import AdminClient
from agent.cli.shared.output import clean
from agent.foundation.errors import UsageError
from agent.logic.serving.language.tasks import EMBED
from agent.wire.catalog_documents import Deployment, ModelVersion

PREFIX_OPTIONS: Final = ("query-prefix", "document-prefix")
CLIENT_OPTIONS: Final = ("rows", "classes", "target")
"""The client uses them up when it converts a model. They count only with rows, since 0.4 let a program drop them."""


def given_options(options: PushOptions) -> tuple[str, ...]:
    """Return ``ModelVersion.pushed_with`` for this push."""
    names = [name for name in ("defaults", *TABLE_OPTIONS) if getattr(options, name)]
    client_options = options.client_options or ()
    if "rows" in client_options:
        names += [name for name in CLIENT_OPTIONS if name in client_options and name not in names]
    names += [f"{role}-prefix" for role in given_prefixes(options)]
    return (f"task {options.task}", *names) if options.task else tuple(names)


def given_prefixes(options: PushOptions) -> dict[str, str]:
    """Return the prefixes of an embedding model that the command names; an empty one counts."""
    prefixes = {"query": options.query_prefix, "document": options.document_prefix}
    return {role: text for role, text in prefixes.items() if text is not None}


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
    given = given_options(options)
    missing = [
        f"--{option}" for option in former.pushed_with if option not in given and _matters(option, options, former)
    ]
    if missing:
        flags = clean(" and ".join(missing))
        raise UsageError(
            f"{options.name}:{former.version} was pushed with {flags}, which this push lacks",
            why="applications would get other responses to the same requests",
            mend=f"give {flags} to `atoll model push` again, or --reset-options if you want that change",
        )


def _matters(option: str, options: PushOptions, former: ModelVersion) -> bool:
    if option in options.stated_by_folder:  # by MLflow's signature
        return False
    if option in CLIENT_OPTIONS and options.client_options is not None and "rows" in former.pushed_with:
        return option not in options.client_options
    if option in TABLE_OPTIONS:
        return bool(table_library(options.file))
    task = options.task or _chosen_task(options)
    if option in PREFIX_OPTIONS:
        return task == EMBED
    if option == "defaults":
        return bool(task)
    return bool(task) and not options.task and option != f"task {task}"


def _chosen_task(options: PushOptions) -> str:
    """Return what the model is served for without ``--task``; empty if it is not from Hugging Face."""
    if options.defaults:
        return torch_task(options.file)
    converted = encoder_task(options.file) or pipeline_task(options.file)
    return converted or ("chat" if is_language_model(options.file) else torch_task(options.file))
