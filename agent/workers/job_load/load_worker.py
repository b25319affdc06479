"""The process: ``python -m agent.workers.job_load.load_worker --channel-fd N``."""

from typing import TYPE_CHECKING

from agent.workers.python_models.python_model_worker import main

if TYPE_CHECKING:
    from agent.workers.python_models.code_model import CodeModel


def _model_type() -> "type[CodeModel]":
    """Import PyTorch, which starts threads, and so has to wait for the sandbox."""
    from agent.workers.job_load.load_model import LoadModel  # noqa: PLC0415

    return LoadModel


if __name__ == "__main__":
    main(_model_type)
