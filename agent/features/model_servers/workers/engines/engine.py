"""What differs among the engines. Each is a subclass of ``Engine``, and serves one model version."""

import re
import signal
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, ClassVar, Final

from agent.features.model_servers.drivers.model_server_client import ModelServer, Software
from agent.features.model_servers.logic.engine_capacity import EngineLoad
from agent.foundation.errors import UsageError
from agent.wire.engines import ENGINES
from agent.wire.membership_records import Device
from agent.wire.worker_messages import ModelLoaded
from agent.wire.worker_settings import EngineSettings

SOCKET: Final = "server.sock"
"""The ending tells llama-server that this is not a host's name."""
CRASH_SIGNALS: Final = (signal.SIGSEGV, signal.SIGABRT, signal.SIGBUS, signal.SIGILL, signal.SIGFPE)
_SANDBOX_ERROR: Final = re.compile(r"atoll: error: (.*)")
_EXCEPTION: Final = re.compile(
    r"\b[A-Z]\w*(?:Error|Exception): .*|\berror: (?:argument|unrecognized).*|No such option.*"
)


@dataclass(frozen=True, slots=True)
class Adapter:
    """A LoRA adapter that has been unpacked for the engine."""

    name: str
    """Its name at the engine, which is different for each version: letters and digits."""
    folder: Path
    """Has PEFT's two files. The engine can read it."""
    rank: int


@dataclass(frozen=True, slots=True)
class EngineCommand:
    """How the engine is started in its sandbox."""

    arguments: Sequence[str]
    environment: Mapping[str, str]
    descriptors: Sequence[int] = ()


class Engine(ABC):
    """One model in one engine."""

    software: ClassVar[Software]
    port: ClassVar[int] = 0
    """For an engine that cannot listen on a Unix socket: its port on the loopback interface of its own network."""
    loads_adapters: ClassVar[bool] = False
    """Whether it loads adapters while it runs. Otherwise it reads them all at its start."""
    mixes_adapters: ClassVar[bool] = True
    """Whether requests for different adapters run in one batch, with the base's. Otherwise the base takes turns too."""
    stop_signal: ClassVar[signal.Signals] = signal.SIGTERM
    """Ends its sandbox at once."""
    kills_itself: ClassVar[bool] = False
    """Whether it ends with SIGKILL after any failure. Otherwise that signal points to a lack of memory."""
    task: str
    """What the model does, as in ``language_tasks``."""

    def __init__(self, settings: EngineSettings, name: str) -> None:
        """``name``: the model's name at the engine."""
        self.settings = settings
        self.name = name
        self.label = ENGINES[settings.engine].label
        self.is_given_gpu = False
        """Whether the site wants the model on a GPU."""
        self.context_tokens = 0
        """As in ``ModelLoaded``; ``inspect`` sets it."""

    @abstractmethod
    def make_command(self, folder: Path, adapters: Sequence[Adapter]) -> EngineCommand:
        """Return the command of a server that listens on ``SOCKET`` in an empty ``folder``."""

    def must_start_again(self) -> bool:
        """Whether the engine that has just loaded the model has shown that another command would be better."""
        return False

    def adjust_start(self, lines: Sequence[str]) -> bool:  # noqa: ARG002 - for subclasses
        """Take the last lines of a start that has failed; return whether another command may succeed."""
        return False

    def inspect(self, server: ModelServer) -> None:  # noqa: B027 - for subclasses
        """Ask an engine that has just started what it can do. May raise ``AtollError``."""

    def count_requests(self) -> int:
        """Return the most requests that it runs at once."""
        return self.settings.requests

    def describe_load(self, loaded: ModelLoaded) -> ModelLoaded:
        """Add where the engine has put the model; raise ``LoadRefused`` if it must not serve from there."""
        return replace(loaded, device=Device.GPU if self.settings.gpus else Device.CPU)

    def why_restart(self) -> str:
        """Return why it is to start again as soon as no request runs; empty if it is not."""
        return ""

    def find_cause(self, lines: Sequence[str]) -> str:
        """Return why it has not started, from its last lines; empty if they do not say.

        The first exception counts: the others only say that a child process has failed.
        """
        own = (found[1] for line in lines if (found := _SANDBOX_ERROR.match(line)))
        return next(own, "") or next((found[0] for line in lines if (found := _EXCEPTION.search(line))), "")

    def advise(self, cause: str) -> str:  # noqa: ARG002 - for subclasses
        """Return what helps against a cause."""
        return "atoll model logs shows its output"

    def is_crash(self, status: int) -> bool:
        """Whether this exit status shows a fault that a request may have caused."""
        return -status in CRASH_SIGNALS

    def tells_crash(self, line: str) -> bool:  # noqa: ARG002 - for subclasses
        """Whether a line shows such a fault in a child process.

        An engine with several processes exits in the same way whether one of them was killed or has failed.
        """
        return False

    def read_memory(self) -> tuple[int, int]:
        """As ``GpuLibrary.read_memory``. The GPU's shared worker reports that."""
        return 0, 0

    def find_fault(self) -> str:
        """As ``GpuLibrary.find_fault``."""
        return ""

    def read_output(self, line: str) -> bool:  # noqa: ARG002 - for subclasses
        """Take a line that the engine has printed; return whether the model's log may have it."""
        return True

    def read_progress(self, line: str) -> str:  # noqa: ARG002 - for subclasses
        """Return what a line says of the load, such as ``loading the weights (40 %)``; empty if nothing."""
        return ""

    def read_load(self, server: ModelServer) -> EngineLoad | None:  # noqa: ARG002 - for subclasses
        """Ask for its queue; None if it does not tell. May raise ``AtollError``."""
        return None

    @abstractmethod
    def prepare(self, request: dict[str, Any], adapter: Adapter | None) -> None:
        """Spell a request as the engine reads it, with its ``model``. Nothing in it may choose another adapter.

        Raises:
            UsageError: the engine would ignore a part of the request, or must not get it.
        """

    def count_prompt(self, server: ModelServer, request: Mapping[str, Any]) -> int:  # noqa: ARG002 - for subclasses
        """Return the tokens of a prepared request's longest prompt; 0 if it cannot. May raise ``AtollError``."""
        return 0

    def shorten_answer(self, server: ModelServer, request: dict[str, Any]) -> bool:  # noqa: ARG002 - for subclasses
        """Lower the token limit of a request that it has refused as too long; False if that does not help."""
        return False

    def begin_request(self, number: int, request: dict[str, Any], owner: bytes) -> None:  # noqa: B027 - for subclasses
        """Keep the prompt caches of owners apart, if ``cache_salt`` does not. ``end_request`` follows, maybe twice."""

    def end_request(self, number: int, *, has_run: bool) -> None:  # noqa: B027 - for subclasses
        """Note that the engine no longer has the request."""

    def forget_adapter(self, adapter: Adapter) -> None:  # noqa: B027 - for subclasses
        """Undo ``check_adapter``."""

    def check_adapter(self, adapter: Adapter) -> None:  # noqa: ARG002 - for subclasses
        """Make sure that the engine can take an adapter; raise ``AtollError`` if not."""
        raise UsageError(f"{self.label} applies no adapters")

    def load_adapter(self, server: ModelServer, adapter: Adapter) -> None:  # noqa: B027 - for subclasses
        """With ``loads_adapters``, have the engine load one.

        Raises:
            UsageError: the engine refuses it.
            Unreachable: the engine does not answer.
        """

    def unload_adapter(self, server: ModelServer, adapter: Adapter) -> None:  # noqa: B027 - for subclasses
        """Undo ``load_adapter``, and raise as it does."""
