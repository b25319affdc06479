"""A saved model of tables, in the place of a Python model's function ``answer``."""

import warnings
from collections.abc import Callable, Generator, Mapping
from functools import partial
from typing import Any

from agent.features.tables.workers.layout import Layout
from agent.features.tables.workers.model_parts import is_kind, library_of, summarize_error, walk_parts
from agent.features.tables.workers.saved_models import load_with_code
from agent.features.tables.workers.served_table import ServedTable
from agent.foundation.errors import UsageError
from agent.logic.bundles.fitted_files import LAYOUT, SAVED_MODEL
from agent.logic.serving.python_function_signature import CodeSignature, kinds_of
from agent.workers.python_models.code_model import CodeModel
from agent.workers.sandbox.out_of_memory import is_out_of_memory


class LibraryModel(CodeModel):
    """Takes and gives the tensors of a converted model, so the gateway treats both alike."""

    def _load(self) -> None:
        warnings.simplefilter("ignore")  # a warning for each request would fill the log, and may quote cells
        layout = Layout.read(self._module.fitted.pop(LAYOUT))
        model = load_with_code(layout.library, self._module.fitted.pop(SAVED_MODEL), self._module)
        _use_one_thread(model)
        self._table = ServedTable(model, layout)

    def _function(self) -> Callable[..., Any]:
        return self._run_library

    def _declare(self, name: str, version: str) -> CodeSignature:
        signature = self._table.describe(name, version)
        return CodeSignature(signature, kinds_of(signature), takes_models=False, is_typed_dict=True, json_types={})

    def answers(self, arguments: Mapping[str, Any]) -> Generator[Any]:
        """Yield the only answer; raise ``UsageError`` if the library refuses the rows."""
        found = self.run(partial(self._run_library, arguments))
        if isinstance(found, UsageError):
            raise found
        yield found

    def _run_library(self, tensors: Mapping[str, Any]) -> dict[str, Any] | UsageError:
        """Return a refusal instead of raising it, since ``run`` would log it as a failure, with the cells it quotes."""
        try:
            return self._table.run(tensors)
        except UsageError as error:
            return error
        except Exception as error:
            is_refusal = isinstance(error, ValueError | TypeError) or is_kind(error, "LightGBMError")
            is_refusal |= type(error).__name__ == "CatBoostError"
            if not is_refusal or is_out_of_memory(error) or self._module.fault(error).file:
                raise
            return UsageError("the model's library refuses the rows", why=summarize_error(error))


def _use_one_thread(model: Any) -> None:
    """A model remembers the threads of the machine that has fitted it. Here it has several processes instead."""
    for part in walk_parts(model):
        if "n_jobs" in getattr(part, "__dict__", ()):
            part.n_jobs = 1
        if is_kind(part, "Booster") and library_of(part) == "xgboost":
            part.set_param("nthread", 1)
