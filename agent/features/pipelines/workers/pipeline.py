"""What all pipelines have in common: the model's graphs, the settings stored beside them, and checks of parameters."""

import json
import threading
from base64 import b64decode
from collections.abc import Callable, Iterable, Iterator, Mapping
from pkgutil import resolve_name
from typing import Any, Final

import numpy as np

from agent.drivers.system.extras import package_advice
from agent.features.pipelines.logic.pipeline_tasks import TASKS, VARIANTS
from agent.foundation.errors import UsageError
from agent.logic.serving.python_function_signature import at_index
from agent.workers.runtime.code_values import Content, read_value
from agent.workers.runtime.exceptions import LoadRefused
from agent.workers.runtime.session import ModelSession, run_options
from agent.workers.runtime.tensors import Array

SETTINGS: Final = "atoll.pipeline.settings"
TOKENIZER: Final = "atoll.pipeline.tokenizer"
DECODER: Final = "atoll.pipeline.decoder"
"""Notes in the model's file. The last is a second graph in base64, whose weights are in the same data file as the
first's.
"""


class Request(threading.local):
    """The request that the calling thread answers."""

    check: Callable[[], None] = staticmethod(lambda: None)
    """Raises ``Terminated`` if nobody waits for the answer any longer; long work calls it between its steps."""


class Pipeline:
    """A loaded model.

    Each task adds a method ``answer``, which is annotated like that of a Python model and is thread-safe.
    """

    answer: Callable[..., Any]
    lists: tuple[str, ...] = ()
    """The inputs for which a request may send a list."""
    makes_batches = False
    """Whether requests that wait at the same time share a run."""

    def __init__(self, notes: Mapping[str, str], sessions: list[ModelSession]) -> None:
        """``sessions``: of the model's graph, and of its decoder if it has one."""
        self.settings = _settings(notes)
        self.sessions, self.request = sessions, Request()

    @property
    def declaration(self) -> Callable[..., Any]:
        """The method whose parameters are the inputs of the model."""
        return self.answer

    def read_image(self, content: Content | str, name: str) -> Any:
        """Decode the file of an input; raises as ``read_value``."""
        return read_value("image", content, name)

    def answer_list(self, items: Iterable[dict[str, Any]]) -> list[Any]:
        """Return the answer for each set of arguments."""
        return [*for_each(self.answer, items)]

    def run(self, feeds: dict[str, Array], graph: int = 0) -> list[Array]:
        """Return all outputs of a graph.

        Raises:
            UsageError, RunFailed, Terminated: as ``ModelSession.run``.
        """
        self.request.check()
        return self._run(feeds, graph)

    def _run(self, feeds: dict[str, Array], graph: int = 0) -> list[Array]:
        session = self.sessions[graph]
        names = [spec.name for spec in session.signature.outputs]
        return session.run_named(names, feeds, run_options())


def open_pipeline(model: bytes, notes: Mapping[str, str], open_graph: Callable[[bytes], ModelSession]) -> Pipeline:
    """Load the file that ``export`` has written.

    Raises:
        LoadRefused: it is another file, or this site lacks the task or a package for it.
    """
    try:
        task = _settings(notes)["task"]
        if task not in TASKS:
            raise LoadRefused(f"this site does not have the task {task!r:.80}", mend="upgrade it")
        kind: type[Pipeline] = resolve_name(f"{__package__}.{TASKS[task].pipeline}")
        graphs = [model, b64decode(notes[DECODER])] if DECODER in notes else [model]
        return kind(notes, [open_graph(graph) for graph in graphs])
    except ModuleNotFoundError as error:
        package = "pillow" if error.name == "PIL" else error.name
        raise LoadRefused(f"this site lacks the package {package}", mend=package_advice(error.name)) from None
    except (LookupError, TypeError, ValueError) as error:
        why = f"{type(error).__name__}: {error}"
        raise LoadRefused("the file is not that of a pipeline", why=why) from None


def _settings(notes: Mapping[str, str]) -> dict[str, Any]:
    settings: dict[str, Any] = json.loads(notes[SETTINGS])
    if "task" in settings:
        settings["task"] = VARIANTS.get(settings["task"], settings["task"])
    return settings


def for_each(call: Callable[..., Any], items: Iterable[dict[str, Any]]) -> Iterator[Any]:
    """Call a function with each set of arguments. A ``UsageError`` says which item of the list has caused it."""
    done = 0
    try:
        for item in items:
            yield call(**item)
            done += 1
    except UsageError as error:
        raise at_index(done, error) from None


def softmax(scores: Array) -> Array:
    """Return the probabilities along the last dimension."""
    raised = np.exp(scores - scores.max(-1, keepdims=True))
    found: Array = raised / raised.sum(-1, keepdims=True)
    return found


def check_range(name: str, value: float | None, least: float, most: float) -> None:
    """Raise ``UsageError`` unless a request's number is within these bounds."""
    if value is None or not least <= value <= most:
        raise UsageError(f"{name} is not from {least} to {most}", why=f"given {value!r:.40}")


def check_choice(name: str, value: str, choices: tuple[str, ...]) -> None:
    """Raise ``UsageError`` unless a request's word is one of these."""
    if value not in choices:
        raise UsageError(f"{name} is none of {', '.join(choices)}", why=f"given {value!r:.40}")
