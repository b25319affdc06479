"""A job's code as a Python model, with the steps of ``agent.logic.serving.named.input_conversion.NamedInput``."""

from collections.abc import Callable, Generator, Mapping
from typing import Any

from agent.workers.python_models.code_model import CodeModel
from agent.workers.training.answers.served_code import reply
from agent.workers.training.dataloader_patch import load_without_workers


class LoadModel(CodeModel):
    """``predict``, or else ``load`` and ``evaluate`` up to its call of the model."""

    def _function(self) -> Callable[..., Any]:
        load_without_workers()
        return self._reply

    def answers(self, arguments: Mapping[str, Any]) -> Generator[Any]:
        """Yield the only answer; ``reply`` itself marks what is the job's code."""
        yield self._reply(**arguments)

    def _reply(self, task: dict[str, Any], image: bytes = b"", answered: bytes = b"") -> bytes:
        return reply(self._module.names.get, self.run, task, image, answered)
