"""Refuses a new version whose answers would change their meaning because an option was forgotten.

The options are not inherited, because a retrained model may have other classes, or the same ones in another order.
"""

import argparse
from typing import Final

from agent.cli.models.encoder_conversion import encoder_task
from agent.cli.models.hugging_face.pipeline_conversion import pipeline_task
from agent.cli.models.hugging_face.torch_files import torch_task
from agent.cli.models.language_conversion import is_language_model
from agent.cli.models.table_files import table_library
from agent.cli.models.table_push import OPTIONS as TABLE_OPTIONS
from agent.cli.shared.catalog_document_submission import find_body
from agent.cli.shared.client import AdminClient
from agent.cli.shared.output import clean
from agent.foundation.errors import UsageError
from agent.serving.language.tasks import EMBED
from agent.wire.catalog_documents import Deployment, ModelVersion

PREFIX_OPTIONS: Final = ("query-prefix", "document-prefix")
CLIENT_OPTIONS: Final = ("rows", "classes", "target")
"""The client uses them up when it converts a model. They count only with rows, since 0.4 let a program drop them."""


def given_options(args: argparse.Namespace) -> tuple[str, ...]:
    """Return ``ModelVersion.pushed_with`` for this push."""
    names = [name for name in ("defaults", *TABLE_OPTIONS) if getattr(args, name)]
    client_options = getattr(args, "client_options", ())
    if "rows" in client_options:
        names += [name for name in CLIENT_OPTIONS if name in client_options and name not in names]
    names += [f"{role}-prefix" for role in given_prefixes(args)]
    return (f"task {args.task}", *names) if args.task else tuple(names)


def given_prefixes(args: argparse.Namespace) -> dict[str, str]:
    """Return the prefixes of an embedding model that the command names; an empty one counts."""
    prefixes = {"query": args.query_prefix, "document": args.document_prefix}
    return {role: text for role, text in prefixes.items() if text is not None}


def check_options_repeated(client: AdminClient, args: argparse.Namespace) -> None:
    """Raise ``UsageError`` if the push lacks an option of the deployed version that matters for its file too."""
    if args.reset_options or args.upstream is not None:
        return
    deployment = find_body(client, Deployment, "deployment", args.name)
    if deployment is None or not deployment.is_active:
        return
    former = find_body(client, ModelVersion, "model", f"{args.name}:{deployment.version}")
    if former is None:
        return
    given = given_options(args)
    missing = [f"--{option}" for option in former.pushed_with if option not in given and _matters(option, args, former)]
    if missing:
        options = clean(" and ".join(missing))
        raise UsageError(
            f"{args.name}:{former.version} was pushed with {options}, which this push lacks",
            why="applications would get other answers to the same requests",
            mend=f"give {options} to `atoll model push` again, or --reset-options if you want that change",
        )


def _matters(option: str, args: argparse.Namespace, former: ModelVersion) -> bool:
    if option in getattr(args, "stated_by_folder", ()):  # by MLflow's signature
        return False
    if option in CLIENT_OPTIONS and "client_options" in args and "rows" in former.pushed_with:
        return option not in args.client_options
    if option in TABLE_OPTIONS:
        return bool(table_library(args.file))
    task = args.task or _chosen_task(args)
    if option in PREFIX_OPTIONS:
        return task == EMBED
    if option == "defaults":
        return bool(task)
    return bool(task) and not args.task and option != f"task {task}"


def _chosen_task(args: argparse.Namespace) -> str:
    """Return what the model is served for without ``--task``; empty if it is not from Hugging Face."""
    if args.defaults:
        return torch_task(args.file)
    converted = encoder_task(args.file) or pipeline_task(args.file)
    return converted or ("chat" if is_language_model(args.file) else torch_task(args.file))
