"""The process: ``python -m agent.features.tables.workers.library.library_worker --channel-fd N``."""

from typing import TYPE_CHECKING

from agent.workers.python_models.python_model_worker import main

if TYPE_CHECKING:
    from agent.workers.python_models.code_model import CodeModel


def _model_type() -> "type[CodeModel]":
    """Import numpy and pandas, which have to wait for the sandbox and the brought packages."""
    from agent.features.tables.workers.library.library_model import LibraryModel  # noqa: PLC0415

    return LibraryModel


if __name__ == "__main__":
    main(_model_type)
