"""Command line and environment for Python processes that run this program's code.

``python -m`` searches the working folder first, so a user's own package ``agent`` (or ``queue.py``) there would
be used instead. ``-P`` prevents that; then a copy that is not installed, such as a checkout, must be named in
``PYTHONPATH``.
"""

import os
import site
import sys
from collections.abc import Mapping

from agent.foundation.package_folder import PACKAGE_FOLDER

SOURCE_ROOT = PACKAGE_FOLDER.parent


def module_command(module: str, *arguments: str, python: str = sys.executable) -> tuple[str, ...]:
    """Return the command ``python -m module`` that ignores the working folder."""
    return (python, "-P", "-m", module, *arguments)


def code_path() -> Mapping[str, str]:
    """Return the environment variables with which the process finds this copy of the program.

    Empty if it is installed: ``PYTHONPATH`` comes before the standard library, and packages there could replace
    parts of it.
    """
    installed = {*site.getsitepackages(), site.getusersitepackages()}
    return {} if str(SOURCE_ROOT) in installed else {"PYTHONPATH": str(SOURCE_ROOT)}


def without_python_settings() -> dict[str, str]:
    """Return this process's environment without ``PYTHON...`` variables, and with ``code_path``."""
    kept = {name: text for name, text in os.environ.items() if not name.startswith("PYTHON")}
    return {**kept, **code_path()}
