"""Checks that the model servers of a site answer."""

import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial

from agent.cli.doctor.findings import Finding, fine, guarded, not_measured, problem
from agent.cli.doctor.upstream_check import UpstreamCheck
from agent.cli.shared.output import abridged
from agent.config.sections.serving import UpstreamSection
from agent.features.model_servers.drivers.model_server_client import ModelServer
from agent.foundation.errors import Unreachable

NAMES_SHOWN = 8
ASKED_AT_ONCE = 32
"""A server that hangs takes half a minute."""


class ModelListCheck(UpstreamCheck):
    """Asks the servers for their models."""

    def check(self, name: str, part: UpstreamSection) -> Finding:
        """See ``UpstreamCheck``."""
        return upstream_finding(name, part)


def upstream_finding(name: str, part: UpstreamSection) -> Finding:
    """Ask each server for its models. While one of them answers, the others are only advice."""
    if part.key_variable and part.key_variable not in os.environ:
        evidence = (
            f"{part.url} needs ${part.key_variable}, which is set only for the agent: "
            "atoll status shows whether the server responds"
        )
        return not_measured(evidence)
    servers: list[ModelServer] = []
    for url in dict.fromkeys((part.url, *part.more_urls)):
        some = [ModelServer(url, part.key_file, part.key_variable, part.public, allows_plain_http=part.plain_http)]
        with suppress(OSError):  # asking it says why
            some = some[0].servers()
        servers += some
    with ThreadPoolExecutor(ASKED_AT_ONCE) as threads:
        found = list(threads.map(lambda server: guarded("", partial(_server_finding, name, server)), servers))
    evidence = "; ".join(dict.fromkeys(finding.evidence for finding in found))
    mend = next((finding.mend for finding in found if finding.mend), "")
    return fine(evidence, mend) if any(finding.ok for finding in found) else problem(evidence, mend)


def _server_finding(name: str, server: ModelServer) -> Finding:
    try:
        names = server.models()
    except Unreachable as error:
        mend = error.mend or f"start that server, or correct its address in [upstreams.{name}]"
        return problem(f"{error.what}: {error.why}", mend)
    return fine(f"{server.label} has {abridged(names, NAMES_SHOWN) or 'no model'}")
