"""Start two sites of one checkout, one of which serves a model, and keep them until the input ends.

    PYTHONPATH=CHECKOUT python forwarding_sites.py MODEL NAME

``bench_routing`` runs it. It prints the addresses of the serving and of the forwarding site as JSON. The checkout may
be an older commit, so it uses only what both have.
"""

import json
import sys
from contextlib import closing
from http.client import HTTPConnection
from typing import Any

from agent.cli.shared.demo_cluster import Cluster, until


def _is_up(site: Any) -> bool | None:
    return None if site.admin.get("/1/status")["state"] == "starting" else True


def _knows(site: Any, name: str) -> bool | None:
    """Ask the gateway, which learns of a model a moment after the control process."""
    with closing(HTTPConnection(site.host, 8000, timeout=10)) as connection:
        connection.request("GET", f"/v2/models/{name}/ready")
        return True if connection.getresponse().status == 200 else None


def main() -> None:
    """Start the sites, say where they are, and wait."""
    model, name = sys.argv[1:]
    cluster = Cluster(None)
    serving, forwarding = cluster.sites[:2]
    try:
        cluster.found()
        with serving.config.open("a") as config:
            config.write("[serving]\nthreads = 1\n")  # as ONNX Runtime has in the comparison
        serving.start()
        until("the first site is up", 60, lambda: _is_up(serving))
        cluster.join(forwarding)
        forwarding.start()
        until("the second site is up", 60, lambda: _is_up(forwarding))
        serving.atoll("model", "push", model, "--name", name, "--version", "1")
        until("the other site knows", 20, lambda: _knows(forwarding, name))
        print(json.dumps([serving.host, forwarding.host]), flush=True)
        sys.stdin.read()
    finally:
        cluster.stop()
        cluster.remove()


if __name__ == "__main__":
    main()
