"""Runs the main file of a code bundle as a Python module, and finds where an exception has passed its files.

The files lie in a folder, so that tracebacks show their lines and the code can open its tables.
"""

import importlib
import opcode
import sys
import traceback
from collections.abc import Mapping
from pathlib import Path
from types import ModuleType

from agent.foundation.package_folder import PACKAGE_FOLDER
from agent.logic.bundles.code_bundle import CodeBundle
from agent.logic.bundles.code_failure_location import CodeFault
from agent.logic.bundles.fitted_files import take_named_files
from agent.workers.bundles.torchvision_import import allow_missing_operators

MODULE = "own_code"
NAME_CHARS_MAX = 80
"""As in ``CodeFault``."""
_RAISE = opcode.opmap["RAISE_VARARGS"]


def forget_modules(folder: Path) -> None:
    """Have the modules of a folder run again when they are imported next."""
    prefix = f"{folder}/"
    for name, module in sys.modules.copy().items():
        if str(getattr(module, "__dict__", {}).get("__file__")).startswith(prefix):
            del sys.modules[name]


class BundleModule:
    """The module of a bundle's main file."""

    def __init__(self, bundle: CodeBundle, folder: Path, fitted: Mapping[str, bytes] | None = None) -> None:
        """Write the files into ``folder``, which must be in ``sys.path``.

        Raises:
            Malformed: the ``fitted`` models are not those that the bundle names.
        """
        self.fitted = dict(fitted or {})
        """The fitted models that the bundle does not name, and that are therefore not among its files."""
        self._folder, self.main = folder, bundle.main
        self.has_typed_inputs = bundle.has_typed_inputs
        for file in (*bundle.files, *take_named_files(bundle, self.fitted)):
            path = folder / file.path
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(file.content)
        allow_missing_operators()
        importlib.invalidate_caches()  # these files are newer than its list of the folder
        # Data classes look for their module. Its own name could be that of a library.
        sys.modules[MODULE] = module = ModuleType(MODULE)
        module.__file__ = str(folder / bundle.main)
        self.names = module.__dict__
        """What the main file defines."""

    def run(self) -> None:
        """Run the main file; it may raise anything."""
        main = self._folder / self.main
        source = compile(main.read_bytes(), str(main), "exec", dont_inherit=True)
        exec(source, self.names)  # noqa: S102 - what its process is for

    def read_file(self, name: str) -> bytes:
        """Return one of the bundle's files; empty if it has none of this name."""
        path = self._folder / name
        return path.read_bytes() if path.is_file() else b""

    def print_exception(self, error: BaseException) -> None:
        """Print the exception, with its traceback from the bundle's files on and without Atoll's own lines."""
        printed = traceback.TracebackException.from_exception(error)
        files = [frame.filename for frame in printed.stack]
        if own := [at for at, file in enumerate(files) if self._has(file)]:
            after = printed.stack[own[0] :]
            printed.stack[:] = [frame for frame in after if not Path(frame.filename).is_relative_to(PACKAGE_FOLDER)]
        sys.stderr.write("".join(printed.format()))

    def _has(self, file: str) -> bool:
        return Path(file).is_relative_to(self._folder)

    def raises(self, error: BaseException) -> bool:
        """Whether a ``raise`` in the bundle's files made the exception, not a library or an operation that failed."""
        last = error.__traceback__
        while last is not None and last.tb_next is not None:
            last = last.tb_next
        if last is None:
            return False
        code = last.tb_frame.f_code
        return self._has(code.co_filename) and code.co_code[last.tb_lasti] == _RAISE

    def fault(self, error: BaseException) -> CodeFault:
        """Find the last line of the bundle's files that the exception has passed."""
        places = [(frame.filename, frame.lineno) for frame in traceback.extract_tb(error.__traceback__)]
        if isinstance(error, SyntaxError):
            places.append((error.filename or "", error.lineno))
        own = [(Path(file).relative_to(self._folder), line) for file, line in places if self._has(file)]
        file, line = own[-1] if own else (None, 0)
        name = error.args[0] if isinstance(error, KeyError) and error.args else getattr(error, "name", "")
        return CodeFault(
            type(error).__name__[:NAME_CHARS_MAX],
            str(name or "")[:NAME_CHARS_MAX],
            "" if file is None else file.as_posix(),
            line or 0,
        )
