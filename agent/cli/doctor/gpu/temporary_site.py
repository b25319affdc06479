"""A temporary site for the check of the GPU. It is in no real cluster, and listens only on loopback."""

import json
import os
import secrets
import socket
from collections.abc import Mapping
from contextlib import ExitStack, closing
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any, Final

from agent.cli.shared.client import read_body
from agent.cli.shared.demo_cluster import DemoSite, DemoSiteProperties, until
from agent.cli.shared.site_queries import read_status
from agent.foundation.errors import AtollError, UsageError
from agent.logic.serving.placement_ledger import CANNOT_OPEN
from agent.wire.answers.models import LocalModel, ModelLog
from agent.wire.answers.status import Status

MODELS: Final = Path(__file__).with_name("models")
"""Written by ``packaging/gpu_check_models.py``."""
HOST: Final = "127.0.0.1"
START_S: Final = 180.0
LOAD_S: Final = 900.0
"""TensorRT, or a driver that compiles the kernels for its GPU, takes minutes."""
ANSWER_S: Final = 120.0
ANSWER_BYTES_MAX: Final = 1 << 20
"""The longest answer has a few dozen tokens with their alternatives."""

Sections = Mapping[str, Mapping[str, Any]]


class TemporarySite(DemoSite):
    """A real agent with its confined workers."""

    def __init__(self, name: str, folder: Path) -> None:
        """``folder`` gets its settings, its log and its state folder."""
        super().__init__(DemoSiteProperties(name, "edge", "trial", "DE"), folder, HOST)
        self.port = 0
        """Of HTTP."""
        self.model_logs: dict[str, str] = {}
        """What ``read_log`` has last returned for each model."""

    def begin(self, sections: Sections, user: tuple[int, int] | None, founder: DemoSite | None = None) -> None:
        """Found a cluster or join that of ``founder``, and start; ``user``: who runs it, if not this process's user."""
        self.port, page, mesh, data = _free_ports(4)
        ports = {"http_port": self.port, "grpc_port": 0, "metrics_port": 0, "mesh_port": mesh, "data_port": data}
        own: Sections = {
            "site": {"state_dir": self.folder},
            "listen": {"mesh_host": HOST, **ports},
            "discovery": {"mdns": False},
            "page": {"port": page},
        }
        self.config.write_text(_toml({**own, **sections}))
        self.config.chmod(0o644)
        self.folder.mkdir(0o700)
        if user is not None:
            os.chown(self.folder, *user)  # root's agent becomes the owner of its state folder
        place = "--name", self.name, "--region", "trial", "--tier", "edge", "--jurisdiction", "DE"
        if founder is None:
            passphrase = self.config.with_suffix(".passphrase")
            passphrase.touch(0o600)
            passphrase.write_text(secrets.token_urlsafe(24))
            self.atoll("init", *place, "--passphrase-file", str(passphrase))
        else:
            self.atoll("join", founder.atoll("token", "create", *place))
        self.start()
        until("the temporary site starts", START_S, lambda: self.status().state == "ready" or None)

    def status(self) -> Status:
        """As ``atoll status --json``."""
        return read_status(self.admin)

    def serve(self, name: str, file: str, *options: str) -> None:
        """As ``push``, for one of ``MODELS``."""
        self.push(name, MODELS / file, "--no-check", *options)

    def push(self, name: str, path: Path, *options: str) -> None:
        """Publish a model, and wait until it is ready.

        Raises:
            UsageError: the site refuses it, or has no GPU that it could get.
        """
        self.atoll("model", "push", str(path), "--name", name, "--no-wait", *options, limit_s=LOAD_S)

        def settled() -> LocalModel | None:
            found = self._find_model(name)
            return found if found and (found.state in ("ready", "refused") or CANNOT_OPEN in found.reason) else None

        model, _ = until("the model loads", LOAD_S, settled)
        if model.state == "refused":
            raise UsageError("the model is refused", why=model.reason)
        if model.state != "ready":
            raise UsageError("the model cannot load", why=model.reason)

    def model(self, name: str) -> LocalModel:
        """Return a served model's row of the status."""
        found = self._find_model(name)
        assert found is not None, "it is served"
        return found

    def read_log(self, name: str) -> str:
        """Return a model's log, and keep it for the report."""
        self.model_logs[name] = ModelLog.read(self.admin.get(f"/1/models/{name}/log")).log
        return self.model_logs[name]

    def _find_model(self, name: str) -> LocalModel | None:
        return next((model for model in self.status().models if model.name == name), None)

    def ask(self, path: str, request: Any = None) -> Any:
        """Send a request as an application does.

        Raises:
            AtollError: it has failed.
        """
        body = None if request is None else json.dumps(request, separators=(",", ":")).encode()
        try:
            with closing(HTTPConnection(HOST, self.port, timeout=ANSWER_S)) as connection:
                connection.request("POST" if body else "GET", path, body, {"Content-Type": "application/json"})
                response = connection.getresponse()
                answer = read_body(response, ANSWER_BYTES_MAX)
        except (OSError, HTTPException) as error:
            raise AtollError("a request gets no response", why=str(error)) from None
        if response.status != 200:  # noqa: PLR2004 - OK
            raise AtollError(f"a request fails with status {response.status}", why=answer.decode(errors="replace"))
        return json.loads(answer)


def _free_ports(count: int) -> list[int]:
    with ExitStack() as stack:
        return [stack.enter_context(socket.create_server((HOST, 0))).getsockname()[1] for _ in range(count)]


def _toml(sections: Sections) -> str:
    """Write the values as JSON, which TOML reads too. None stands for the default."""
    lines = []
    for name, section in sections.items():
        values = ((key, setting) for key, setting in section.items() if setting is not None)
        lines += [
            f"[{name}]",
            *(f"{key} = {json.dumps(setting, default=str, ensure_ascii=False)}" for key, setting in values),
        ]
    return "\n".join([*lines, ""])
