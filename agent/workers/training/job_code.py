"""Runs the source of a job.

It is plain PyTorch with ``Model``, ``load``, ``train``, ``evaluate``, ``predict`` and ``example``.

It may do and raise anything. An exception ends only the request: its text and traceback are printed into the job's
log at this site, and ``CodeFault`` tells where it happened.
"""

import inspect
import os
import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import chdir, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from torch import nn

from agent.foundation.errors import AtollError
from agent.logic.bundles.code_bundle import RUN, CodeBundle, Words, keyword_arguments
from agent.logic.training.code_report_filter import NEEDS_DATA, NO_ANSWERS, NO_MODEL
from agent.logic.training.trainer_messages import AttemptFailed
from agent.wire.catalog_documents import Job
from agent.workers.bundles.bundle_module import BundleModule, forget_modules
from agent.workers.bundles.torchvision_import import NO_OPERATORS, OPERATOR_CHECKS
from agent.workers.data.column_table import ColumnTable
from agent.workers.sandbox.out_of_memory import is_out_of_memory
from agent.workers.training.early_attempt import Dropped
from agent.workers.training.site_arguments import asks_for, surely_needs_run, with_default_run
from agent.workers.training.site_permissions import PERMISSIONS

NO_DOWNLOADS = (
    "sites download nothing: name the model's directory or hf:OWNER/NAME as base in the job file, and load it with"
    ' from_pretrained("base")'
)


class JobCode:
    """The functions of a job's main file."""

    def __init__(self, bundle: CodeBundle, folder: Path) -> None:
        """Write the files into ``folder`` and run the main one.

        Raises:
            AttemptFailed: it failed.
        """
        self._module = BundleModule(bundle, folder)
        self.arguments = keyword_arguments(bundle)
        """Keyword arguments of ``train``."""
        with self.reported():
            self._module.run()

    def function(self, name: str) -> Callable[..., Any] | None:
        """Return a function or class of the main file, if it defines one."""
        found = self._module.names.get(name)
        if not callable(found) or isinstance(found, nn.Module):
            return None
        function: Callable[..., Any] = found
        return with_default_run(function, self.function("train")) if name == "evaluate" else function

    @property
    def predict(self) -> Callable[..., Any]:
        """The function of a bundle with ``has_predict``.

        Raises:
            AttemptFailed: the name is something else.
        """
        if (found := self.function("predict")) is None:
            raise AttemptFailed("predict is no function", summary=NO_ANSWERS)
        return found

    def takes_run(self, job: Job) -> bool:
        """Whether ``train`` gets the site's ``Run``."""
        train = self.function("train")
        if train is None or RUN in self.arguments:
            return False
        return asks_for(train, RUN) if job.is_split else surely_needs_run(train)

    @property
    def variables(self) -> list[object]:
        """The values of the main file's names."""
        return [*self._module.names.values()]

    @property
    def builder(self) -> Callable[..., Any] | None:
        """``Model`` or ``model``."""
        return self.function("Model") or self.function("model")

    def model(self, table: ColumnTable | None) -> nn.Module:
        """Build the model; ``table`` gives it its shape if it takes an argument.

        Raises:
            AttemptFailed: there is none, or it failed.
        """
        build = self.builder
        if build is None:
            raise AttemptFailed(NO_MODEL, mend="define a class Model(nn.Module)", summary=NO_MODEL)
        with self.reported():
            arguments = (table,) if takes_table(build) else ()
            if arguments == (None,):
                raise AttemptFailed(NEEDS_DATA, summary=NEEDS_DATA)
            model = build(*arguments)
            if not isinstance(model, nn.Module):
                raise TypeError(f"the model is {type(model).__name__}, not a torch.nn.Module")
        return model

    @contextmanager
    def reported(self, *, is_logged: bool = True) -> Iterator[None]:
        """Log an exception of the code in this block, and raise it as ``AttemptFailed`` or ``MemoryError``."""
        try:
            yield
        except (AtollError, Dropped):
            raise
        except BaseException as error:  # noqa: BLE001 - also SystemExit, which would end the process
            trace = traceback.extract_tb(error.__traceback__)
            if isinstance(error, OSError) and any(frame.name == "from_pretrained" for frame in trace):
                error.add_note(NO_DOWNLOADS)
            if any(frame.name in OPERATOR_CHECKS for frame in trace):
                error.add_note(NO_OPERATORS)
            with suppress(OSError, MemoryError):  # the log may be full
                if is_logged:
                    self._module.print_exception(error)
            if is_out_of_memory(error):
                raise MemoryError(str(error)) from None
            fault = self._module.fault(error)
            if isinstance(error, KeyError) and not _is_key_of_source(fault.name, trace):
                fault = replace(fault, name="")
            where = f" at {fault.file}:{fault.line}" if fault.file else ""
            if missing := PERMISSIONS.find_missing(error):
                why = f"{fault.kind}: {error}"
                raise AttemptFailed(f"the job's code failed{where}: {missing}", why=why, summary=missing) from None
            raise AttemptFailed(
                f"the job's code failed{where}",
                why="; ".join([f"{fault.kind}: {error}", *getattr(error, "__notes__", ())]),
                mend="see `atoll job logs`" if is_logged else "",
                fault=fault,
            ) from None


def _is_key_of_source(key: str, trace: traceback.StackSummary) -> bool:
    """Whether a missing key is a column, or written in a failed line. Any other may be a cell that was looked up."""
    is_column = trace[-1].filename == inspect.getfile(ColumnTable)
    return is_column or any(Words(frame.line or "").has_string(key) for frame in trace)


def imported_anew(bundle: CodeBundle, folder: Path) -> JobCode:
    """Run the code from its start: a scaler that is fitted at the first call stays in one of its modules.

    Raises:
        AttemptFailed: it failed.
    """
    forget_modules(folder)
    return JobCode(bundle, folder)


@contextmanager
def as_served(bundle: CodeBundle, source: Path) -> Iterator[JobCode]:
    """Run the code anew with only the bundle's files beside it, as a site that serves its model does.

    ``source``: the folder that it has run in so far.

    Raises:
        AttemptFailed: it failed.
    """
    forget_modules(source.parent)
    home = str(Path.home())
    with TemporaryDirectory(dir=source.parent, ignore_cleanup_errors=True) as folder, chdir(folder):
        sys.path.insert(0, folder)
        os.environ["HOME"] = folder  # training may have left files in the job's
        try:
            yield JobCode(bundle, Path(folder))
        finally:
            os.environ["HOME"] = home
            sys.path.remove(folder)
            forget_modules(Path(folder))


def takes_table(build: Callable[..., Any]) -> bool:
    """Whether ``Model`` or ``model`` has an argument without a default."""
    positional = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
    return any(
        parameter.kind in positional and parameter.default is inspect.Parameter.empty
        for parameter in inspect.signature(build).parameters.values()
    )
