"""What the engines have in common that are Python programs, and serve a Hugging Face folder."""

import json
import os
from abc import abstractmethod
from collections.abc import Sequence
from functools import cached_property
from pathlib import Path
from typing import Any, Final

import orjson

from agent.drivers.system.python_command import module_command
from agent.features.language.logic.message_roles import OTHER_NAMES, check_role, list_roles
from agent.features.model_servers.drivers.model_archive import unpack_archive
from agent.features.model_servers.logic.engine_options import check_options
from agent.features.model_servers.workers.engines.engine import SOCKET, Adapter, Engine, EngineCommand
from agent.foundation.errors import Malformed
from agent.foundation.text_file_encoding import decode_text
from agent.wire.worker_settings import EngineSettings

SANDBOX: Final = "agent.features.model_servers.workers.engines.python_sandbox"
OFFLINE: Final = {
    "HF_HUB_OFFLINE": "1",
    "USE_HUB_KERNELS": "NO",  # on a GPU, transformers would otherwise load no model without downloading kernels
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "DO_NOT_TRACK": "1",
    "PYTHONUNBUFFERED": "1",
}
"""The sandbox has no network. These spare the engine the attempts."""


class FolderEngine(Engine):
    """An engine that reads the model from a folder."""

    def __init__(self, settings: EngineSettings, name: str, descriptors: Sequence[int], files: Path) -> None:
        """Unpack the version's open files below ``files``, all of which the engine can read.

        Raises:
            AtollError: they are no such model, or have options that a publisher may not set.
        """
        super().__init__(settings, name)
        self._files = files
        self.model_folder = files / "model"
        self.model_folder.mkdir()
        archive, *weights = descriptors
        description = unpack_archive(archive, self.model_folder)
        check_options(settings.engine, description.options)
        self.options = description.options
        self.task = description.task
        if len(weights) != len(description.weights):
            raise Malformed(
                "the catalog does not name all files of the model", mend="push it again, under a new version"
            )
        # By their paths, because the engine's child processes get no descriptors.
        self.weight_files = [Path(f"/proc/self/fd/{descriptor}").resolve() for descriptor in weights]
        for file, path in zip(description.weights, self.weight_files, strict=True):
            (self.model_folder / file).parent.mkdir(exist_ok=True)
            (self.model_folder / file).symlink_to(path)

    def read_settings(self, name: str) -> dict[str, Any]:
        """Return one of the model's JSON files; empty if it has none. Raises ``Malformed``."""
        file = self.model_folder / name
        try:  # not orjson: some configurations have Infinity
            content = json.loads(decode_text(file.read_bytes(), name, Malformed)) if file.exists() else {}
        except (ValueError, RecursionError):
            content = None
        if not isinstance(content, dict):
            raise Malformed(f"its {name} is no JSON object", mend="correct it, and push the model as the next version")
        return content

    @cached_property
    def chat_templates(self) -> str:
        """The text of all of them, to find out what they know."""
        files = [*self.model_folder.glob("chat_template.*"), *self.model_folder.glob("additional_chat_templates/*")]
        texts = [decode_text(file.read_bytes(), file.name, Malformed) for file in files]
        return " ".join(texts) or str(self.read_settings("tokenizer_config.json").get("chat_template"))

    @cached_property
    def _roles(self) -> frozenset[str]:
        return list_roles(self.chat_templates)

    def spell_roles(self, request: dict[str, Any]) -> None:
        """Give each message a role that the model knows, or raise ``UsageError``."""
        messages = request.get("messages")
        for index, message in enumerate(messages if isinstance(messages, list) else ()):
            if isinstance(message, dict) and isinstance(role := message.get("role"), str):
                message["role"] = OTHER_NAMES.get(role, role)
                check_role(index, message["role"], self._roles)

    @abstractmethod
    def list_arguments(self, socket: Path) -> list[str]:
        """Return all arguments of the program: the site's choices, the publisher's options and the operator's."""

    def list_variables(self) -> dict[str, str]:
        """Return the engine's own environment variables."""
        return {}

    def make_command(self, folder: Path, adapters: Sequence[Adapter]) -> EngineCommand:  # noqa: ARG002 - loaded later
        """As ``Engine.make_command``."""
        settings = self.settings
        sandbox = {
            "program": settings.program,
            "arguments": self.list_arguments(folder / SOCKET),
            "socket": str(folder / SOCKET),
            "port": self.port,
            "cache": settings.cache_folder,
            "read": [str(self._files), *map(str, self.weight_files), *settings.device.paths],
            "devices": settings.device.devices,
            "gpus": settings.gpus,
            "memory_bytes": settings.memory_bytes,
        }
        # Those limits are for this process's numpy.
        inherited = {name: value for name, value in os.environ.items() if not name.endswith("_NUM_THREADS")}
        operators = dict(variable.split("=", 1) for variable in settings.variables)
        gpus = {"CUDA_VISIBLE_DEVICES": ",".join(settings.gpus)}
        environment = inherited | OFFLINE | self.list_variables() | operators | gpus
        return EngineCommand(module_command(SANDBOX, orjson.dumps(sandbox).decode()), environment)
