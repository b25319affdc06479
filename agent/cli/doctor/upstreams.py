"""Checks that the model servers of a site answer."""

import os

from agent.cli.doctor.findings import Finding, fine, problem
from agent.cli.shared.output import abridged
from agent.config.settings import UpstreamPart
from agent.drivers.network.model_server_client import ModelServer
from agent.foundation.errors import Unreachable

NAMES_SHOWN = 8


def upstream_finding(name: str, part: UpstreamPart) -> Finding:
    """Ask the server for its models.

    Raises:
        AtollError: it refuses; says why.
    """
    if part.key_variable and part.key_variable not in os.environ:
        evidence = (
            f"{part.url} needs ${part.key_variable}, which is set only for the agent: "
            "atoll status shows whether the server answers"
        )
        return fine(evidence)
    try:
        names = ModelServer(part.url, part.key_file, part.key_variable, part.public).models()
    except Unreachable as error:
        mend = error.mend or f"start that server, or correct url in [upstreams.{name}]"
        return problem(f"{error.what}: {error.why}", mend)
    return fine(f"{part.url} has {abridged(names, NAMES_SHOWN) or 'no model'}")
