"""The commands that the client runs in its own process, by calling the typed functions behind them."""

import argparse
import site
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TypeAlias

from agent.cli.cluster.tables import read_members
from agent.cli.command_for_client import PUSH
from agent.cli.jobs.control import cancel_job, pause_job, resume_job
from agent.cli.jobs.extend import extend_job
from agent.cli.jobs.result import read_result_options, write_result
from agent.cli.jobs.status import conclude_job_report, read_all_rounds
from agent.cli.jobs.submit import read_submit_options, submit_job
from agent.cli.models.apply_waiting import read_patience, wait_for_deployments
from agent.cli.models.catalog_changes import DIFFERS, read_apply_options
from agent.cli.models.catalog_file_commands import apply_file, diff_file
from agent.cli.models.push import push_for_client
from agent.cli.shared.caller import Caller
from agent.cli.shared.client import Json
from agent.cli.shared.reporting import reporting_to

Operation: TypeAlias = Callable[[argparse.Namespace, Caller], tuple[Json, int]]
"""Returns what a command prints with ``--json``, and its exit code."""

STATUS = "cluster.status:status"
SUBMIT = "jobs.submit:submit"
RESULT = "jobs.result:result"


def _apply(args: argparse.Namespace, caller: Caller) -> Json:
    patience = read_patience(args)
    changes = apply_file(read_apply_options(args), caller)
    if patience is not None:
        wait_for_deployments(caller, changes.deployments, patience)
    return changes.as_apply_json()


def _show_job(args: argparse.Namespace, caller: Caller) -> tuple[Json, int]:
    answer = read_all_rounds(caller.client.for_job(args.job), args.job)
    with reporting_to(caller.reporter):
        return answer, conclude_job_report(answer)


def _diff(args: argparse.Namespace, caller: Caller) -> tuple[Json, int]:
    changes = diff_file(read_apply_options(args), caller)
    return changes.as_diff_json(), DIFFERS if changes.differs else 0


def _result(args: argparse.Namespace, caller: Caller) -> tuple[Json, int]:
    result = write_result(read_result_options(args), caller)
    return result.as_json(), 1 if result.written.missing else 0


def _succeeding(answer: Callable[[argparse.Namespace, Caller], Json]) -> Operation:
    return lambda args, caller: (answer(args, caller), 0)


OPERATIONS: Mapping[str, Operation] = {
    STATUS: _succeeding(lambda _, caller: caller.client.get("/1/status")),
    "cluster.tables:members": _succeeding(lambda args, caller: read_members(caller.client, args)),
    "cluster.tables:models": _succeeding(lambda _, caller: caller.client.get("/1/models")),
    "jobs.status:list_jobs": _succeeding(lambda _, caller: caller.client.get("/1/jobs", reasons="1")),
    "jobs.status:show": _show_job,
    PUSH: _succeeding(push_for_client),
    "models.catalog_file_commands:apply": _succeeding(_apply),
    "models.catalog_file_commands:diff": _diff,
    SUBMIT: _succeeding(lambda args, caller: submit_job(read_submit_options(args), caller).as_json()),
    "jobs.control:cancel": _succeeding(lambda args, caller: cancel_job(args.job, caller).as_json()),
    "jobs.control:pause": _succeeding(lambda args, caller: pause_job(args.job, caller).as_json()),
    "jobs.control:resume": _succeeding(lambda args, caller: resume_job(args.job, caller).as_json()),
    "jobs.extend:extend": _succeeding(
        lambda args, caller: extend_job(args.job, args.rounds, args.epochs, caller).as_json()
    ),
    RESULT: _result,
}
"""By the function that ``commands.txt`` names."""


def find_operation(args: argparse.Namespace) -> Operation | None:
    """Return the operation for a parsed command; None if the command needs a process of its own."""
    return None if _needs_process(args) else OPERATIONS.get(args.run)


def _needs_process(args: argparse.Namespace) -> bool:
    """Whether these arguments ask for more than the operation does, or would change the user's process.

    MLflow reads from the environment that it must send no telemetry.
    """
    if args.run == STATUS:
        return args.site is not None
    if args.run == RESULT:
        return bool(args.mlflow)
    if args.run == PUSH:
        return _has_private_packages()
    if args.run == SUBMIT:
        return args.watch or args.dry_run or _has_private_packages()
    return False


def _has_private_packages() -> bool:
    """Whether ``sys.path`` has packages that converters would not find. The checks would take them for installed."""
    shared = {*site.getsitepackages(), site.getusersitepackages()}
    return any(any(Path(folder).glob("*.dist-info")) for folder in sys.path if folder not in shared)
