"""``atoll job logs`` and ``atoll model logs``: what other people's code has printed at this site."""

import argparse
import re

from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.output import clean, print_json
from agent.foundation.errors import NotFound
from agent.foundation.letter_case import suggest_other_case
from agent.wire.answers.jobs import JobLog
from agent.wire.answers.models import ListedVersion, ModelList, ModelLog
from agent.wire.model_kinds import GGUF

COLOUR = re.compile(r"\x1b\[[0-9;]*m")


def logs(args: argparse.Namespace) -> int:
    """Print the end of a job's log."""
    answer = JobLog.read(admin_client(args).get(f"/1/jobs/{args.job}/log"))
    return _show(args, answer, "The job's code has printed nothing at this site.")


def logs_of_model(args: argparse.Namespace) -> int:
    """Print the end of the log of a model that is code, or runs in an engine."""
    client = admin_client(args)
    answer = ModelLog.read(client.get(f"/1/models/{args.model}/log"))
    nothing = ""
    if not answer.log:
        nothing = _why_nothing(args.model, ModelList.read(client.get("/1/models")).models)
    return _show(args, answer, nothing)


def _why_nothing(model: str, known: list[ListedVersion]) -> str:
    """Say why the log of a model is empty.

    Raises:
        NotFound: the catalog has no such model.
    """
    versions = [row for row in known if row.name == model]
    if not versions:
        mend = suggest_other_case(model, (row.name for row in known)) or "atoll model list shows all models"
        raise NotFound(f"there is no model {model!r}", mend=mend)
    if base := versions[-1].base.partition(":")[0]:
        return f"{model} is an adapter, so it has the log of its base: atoll model logs {clean(base)}"
    is_code = any(row.is_code for row in versions)
    if not (is_code or any(row.engine or row.kind == GGUF.name for row in versions)):
        return f"{model} is not Python code, so it prints nothing."
    sites = {site.name for row in versions for site in row.sites if site.state in ("ready", "failing")}
    where = f" It runs at {clean(', '.join(sorted(sites)))}; each site has its own log." if sites else ""
    return f"The model's {'code' if is_code else 'engine'} has printed nothing at this site.{where}"


def _show(args: argparse.Namespace, answer: JobLog | ModelLog, nothing: str) -> int:
    """Print the log. A stranger's code wrote it, so no control character reaches the terminal."""
    # The log of shards is padded with blanks, so that its size tells nothing.
    unpadded = (line.rstrip(" ") for line in COLOUR.sub("", answer.log).splitlines())
    lines = [clean(line.expandtabs()) if line else "" for line in unpadded]
    if args.json:
        print_json({**answer, "log": "\n".join(lines)})
    elif lines:
        print("\n".join(lines))
    else:
        print(nothing)
    return 0
