"""A launcher for Kubernetes: runs a program once for each rank, as an indexed Job.

    launcher.py JOB.json PROCESSES PROGRAM...

``JOB.json`` is the Job's manifest, whose first container gets the program as its arguments. The launcher runs in a pod,
whose service account may create, get and delete Jobs. It fails if a rank fails, and deletes the Job however it ends.
``POD_NAME`` and ``POD_UID`` name that pod, so that Kubernetes deletes the Job with it.
"""

import json
import os
import secrets
import signal
import ssl
import sys
from http import HTTPStatus
from http.client import HTTPException, HTTPSConnection
from pathlib import Path
from typing import Any

ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
POLL_S = 0.5
ANSWER_S = 10.0
"""Longest wait for the API server, and so the longest delay of a cancellation."""
ENDING = {signal.SIGTERM, signal.SIGINT}


class Unavailable(Exception):
    """The API server does not answer, or cannot at the moment."""


def call(method: str, path: str, body: object = None) -> tuple[int, dict[str, Any]]:
    """Send a request about this namespace's Jobs; return the status and the answer."""
    connection = HTTPSConnection(
        os.environ["KUBERNETES_SERVICE_HOST"],
        int(os.environ["KUBERNETES_SERVICE_PORT"]),
        timeout=ANSWER_S,
        context=ssl.create_default_context(cafile=ACCOUNT / "ca.crt"),
    )
    jobs = f"/apis/batch/v1/namespaces/{(ACCOUNT / 'namespace').read_text()}/jobs"
    # Read for each request, because the kubelet replaces the token.
    headers = {"Authorization": f"Bearer {(ACCOUNT / 'token').read_text()}", "Content-Type": "application/json"}
    try:
        connection.request(method, jobs + path, None if body is None else json.dumps(body), headers)
        response = connection.getresponse()
        if response.status == HTTPStatus.TOO_MANY_REQUESTS or response.status >= HTTPStatus.INTERNAL_SERVER_ERROR:
            raise Unavailable(f"{response.status} {response.reason}")
        return response.status, json.load(response)
    except (OSError, HTTPException, ValueError) as error:
        raise Unavailable(str(error)) from error
    finally:
        connection.close()


def filled(job: dict[str, Any], processes: int, program: list[str]) -> dict[str, Any]:
    """Complete the manifest."""
    # The name is chosen here, so that the Job can be deleted even if the answer to its creation is lost.
    job["metadata"]["name"] = job["metadata"].pop("generateName") + secrets.token_hex(4)
    owner = {"apiVersion": "v1", "kind": "Pod", "name": os.environ["POD_NAME"], "uid": os.environ["POD_UID"]}
    job["metadata"]["ownerReferences"] = [owner]
    job["spec"] |= {"completionMode": "Indexed", "completions": processes, "parallelism": processes, "backoffLimit": 0}
    # Kubernetes would expand $(NAME).
    job["spec"]["template"]["spec"]["containers"][0]["args"] = [word.replace("$", "$$") for word in program]
    return job


def wait(name: str) -> str:
    """Wait for the Job's end or a signal; return why it has failed, or nothing."""
    while signal.sigtimedwait(ENDING, POLL_S) is None:
        try:
            status, job = call("GET", f"/{name}")
        except Unavailable:
            continue  # the ranks go on without the API server, and the agent limits the time
        if status != HTTPStatus.OK:
            return f"Job {name} cannot be read: {job.get('message')}"
        for condition in job["status"].get("conditions", ()):
            if condition["status"] == "True" and condition["type"] == "Complete":
                return ""
            if condition["status"] == "True" and condition["type"] in {"FailureTarget", "Failed"}:
                return f"Job {name} has failed: {condition.get('message')}"
    return f"Job {name} is cancelled"


def launch(manifest: str, processes: str, *program: str) -> str:
    """Run the Job; return why it has failed, or nothing."""
    signal.pthread_sigmask(signal.SIG_BLOCK, ENDING)  # a signal waits until the Job exists, and can be deleted
    job = filled(json.loads(Path(manifest).read_text(encoding="utf-8")), int(processes), list(program))
    name = job["metadata"]["name"]
    try:
        status, answer = call("POST", "", job)
        return wait(name) if status == HTTPStatus.CREATED else f"Kubernetes refuses the Job: {answer.get('message')}"
    except Unavailable as error:
        return f"Kubernetes' API server is unavailable: {error}"
    finally:
        try:
            call("DELETE", f"/{name}", {"propagationPolicy": "Background"})  # by default, its pods would stay
        except Unavailable as error:
            print(f"Job {name} may be left: {error}", file=sys.stderr)


if __name__ == "__main__":
    sys.exit(launch(*sys.argv[1:]) or 0)
