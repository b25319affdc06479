"""A model that is Python code: runs its function ``answer`` on requests.

The code may do and raise anything. An exception ends only its request: text and traceback are printed into the model's
log at this site, and the client gets the type and the line. With ``raise ValueError("why")`` the code refuses an input,
and the client gets the text.
"""

import sys
import threading
import time
from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from agent.drivers.system.extras import package_advice
from agent.foundation.errors import UsageError
from agent.logic.bundles.code_bundle import REQUIREMENTS
from agent.logic.bundles.fixed_packages import FIXED
from agent.logic.serving.error_responses import DeadlineExceeded, error_of
from agent.logic.serving.python_function_signature import FUNCTION, MODELS, CodeSignature, read_signature
from agent.workers.bundles.bundle_module import BundleModule
from agent.workers.python_models.cancellation import Interruption, RequestCancelled, RequestOver
from agent.workers.python_models.declared_types import find_converters
from agent.workers.python_models.function_model import WHY_CHARS_MAX, CodeFailed, FunctionModel
from agent.workers.python_models.model_to_model_calls import ModelCallClient, ModelCallFailed, Models
from agent.workers.runtime.exceptions import LoadRefused, Terminated
from agent.workers.sandbox.out_of_memory import is_out_of_memory

LOAD_S_MAX = 300.0
"""Time for running the source and the golden question: a small machine imports PyTorch in a minute."""
_CONFINED = "The code of models has no network, starts no programs and processes, and writes no files."
_END = object()
_RETRYABLE = (429, 503, 504)
"""Statuses of a called model that are passed on, because the client may try again."""
_WITHOUT_DATA = (403, 404)
"""Statuses of a called model whose texts only name the model and what forbids it."""


class CodeModel(FunctionModel):
    """The function ``answer`` of a bundle."""

    def __init__(
        self, module: BundleModule, name: str, version: str, calls: ModelCallClient, interruption: Interruption
    ) -> None:
        """Run the bundle's main file, whose folder must be in ``sys.path``.

        Raises:
            LoadRefused: it fails or does not end, or its function cannot be served.
        """
        self._interruption, self._module = interruption, module
        interruption.begin(time.monotonic() + LOAD_S_MAX)
        try:
            interruption.run(self._load)
        except BaseException as error:  # noqa: BLE001 - also SystemExit, which would end the process
            where = self._log(error)
            if is_out_of_memory(error):
                raise MemoryError from None
            why = f"{type(error).__name__}: {error}"
            if isinstance(error, RequestOver):
                why = f"it does not end within {LOAD_S_MAX:g} s"
            mend = self._advise_package(error) if isinstance(error, ModuleNotFoundError) else ""
            raise LoadRefused(f"the model's code fails{where}", why=why[:WHY_CHARS_MAX], mend=mend) from None
        self._answer = self._function()
        try:
            super().__init__(self._declare(name, version))
            in_json = [name for name, kind in self._declared.kinds.inputs.items() if kind == "json"]
            self._converters = find_converters(self._answer, in_json) if module.has_typed_inputs else {}
        except UsageError as error:
            raise LoadRefused(f"{module.main}: {error}") from None
        self._calls = calls

    def _load(self) -> None:
        self._module.run()

    def _advise_package(self, error: ModuleNotFoundError) -> str:
        """Return how the code gets a module; a package that is published with the model reaches every site."""
        here = package_advice(error.name) or "install it into the agent's environment, and restart the agent"
        if (error.name or "").partition(".")[0] in {*FIXED.values()} - {"google"}:  # other packages share that name
            return here
        return f"name its package in {REQUIREMENTS} in the model's directory, and push that; or, at each site, {here}"

    def _declare(self, name: str, version: str) -> CodeSignature:
        return read_signature(self._answer, name, version)

    def _function(self) -> Callable[..., Any]:
        """Return the function whose annotations are the model's signature."""
        answer: Callable[..., Any] | None = self._module.names.get(FUNCTION)
        if not callable(answer):
            raise LoadRefused(
                f"{self._module.main} defines no function {FUNCTION}",
                mend=f"define it, such as def {FUNCTION}(image: Image, models) -> list[str]",
            )
        return answer

    def _value(self, name: str, element: memoryview | str) -> Any:
        value = super()._value(name, element)
        return self._converters[name](value) if name in self._converters else value

    def answers(self, arguments: Mapping[str, Any]) -> Generator[Any]:
        """Call the function; yield what it returns, or each answer of a generator.

        Raises:
            AtollError, MemoryError: as ``run``.
        """
        over = threading.Event()
        models = Models(self._calls, over.is_set)
        more = {MODELS: models} if self._declared.takes_models else {}
        try:
            found = self.run(partial(self._answer, **arguments, **more))
            if self.is_stream:
                yield from self._stream(iter(found))
                return
        finally:
            over.set()
        yield found

    def _stream(self, rest: Iterator[Any]) -> Generator[Any]:
        try:
            while (piece := self.run(partial(next, rest, _END))) is not _END:
                yield piece
        finally:
            if (close := getattr(rest, "close", None)) is not None:
                self.run(close)

    def run(self, code: Callable[[], Any]) -> Any:
        """Call the model's code until the end of the request.

        Raises:
            CodeFailed: it raised an exception, which is in the log.
            UsageError: it refuses the input.
            Terminated: the client no longer waits.
            DeadlineExceeded: the request's deadline has passed.
            Busy: another model could not answer now.
            MemoryError: it needs more memory than it may use.
        """
        try:
            return self._interruption.run(code)
        except BaseException as error:  # noqa: BLE001 - as above
            if isinstance(error, RequestCancelled):
                raise Terminated(str(error)) from None
            if isinstance(error, ValueError) and self._module.raises(error):
                raise UsageError(str(error)[:WHY_CHARS_MAX] or "the model refuses the input") from None
            where = self._log(error)
            if isinstance(error, RequestOver):
                raise DeadlineExceeded(
                    f"the deadline passed while the code of model {self._name!r} ran{where}"
                ) from None
            if is_out_of_memory(error):
                raise MemoryError from None
            if isinstance(error, ModelCallFailed) and error.status in _RETRYABLE:
                raise error_of(error.status, str(error)) from None
            if isinstance(error, ModelCallFailed) and error.is_prompt_refused:  # its text may quote the code's prompt
                raise UsageError(
                    f"a language model has refused what model {self._name!r} asked it{where}",
                    why="the text may be too long",
                    mend=f"the operator finds the reason with atoll model logs {self._name}",
                ) from None
            what = f"the code of model {self._name!r} failed{where}: {type(error).__name__}"
            if isinstance(error, ModelCallFailed) and error.status in _WITHOUT_DATA:
                what = f"the code of model {self._name!r} failed{where}: {error}"
            raise CodeFailed(what, error) from None

    def _log(self, error: BaseException) -> str:
        """Print an exception of the code; return where it happened."""
        # The log may be full, or closed by the code.
        with suppress(OSError, ValueError, MemoryError):
            self._module.print_exception(error)
            if "Permission denied" in str(error):
                sys.stderr.write(f"{_CONFINED}\n")
        fault = self._module.fault(error)
        return f" at {fault.file}:{fault.line}" if fault.file else ""
