"""Writes the model of a job's own code as the file that sites serve, with the note about its requests and answers."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from agent.logic.bundles.answer_checks import FAINT, NAMES, OUTPUTS, PREDICT, TENSORS
from agent.logic.bundles.code_bundle import CodeBundle
from agent.logic.serving.inheritance.contract import read_contract
from agent.logic.serving.named.model_names import ModelNames
from agent.logic.training.code_report_filter import NO_EXAMPLE, NOT_SERVED
from agent.logic.training.trainer_messages import AttemptFailed, Written
from agent.wire.data_report import ColumnInfo
from agent.workers.data.samples import first_inputs
from agent.workers.training.answers.comparison import quietly
from agent.workers.training.answers.predict_export import describe_predict, export_with_predict
from agent.workers.training.answers.verdict import CLASSIFIER_NOTE
from agent.workers.training.classifier_names import ClassifierUse, classifier_use
from agent.workers.training.constant_outputs import find_reaction
from agent.workers.training.default_loop import scaled
from agent.workers.training.export import Inputs, call, export_checked, named_inputs
from agent.workers.training.hugging_face.fine_tuned import UNNAMED, FineTuned
from agent.workers.training.hugging_face.publishing import write_published
from agent.workers.training.job_code import JobCode, as_served
from agent.workers.training.naming.name_search import DIFFERS, find_names
from agent.workers.training.naming.preprocessing import Preprocessing
from agent.workers.training.naming.row_tables import Sample, Unproven, table_of


@dataclass(frozen=True)
class Exporter:
    """A model, and what its site knows of the job's data."""

    model: nn.Module
    code: JobCode
    bundle: CodeBundle
    source: Path
    """The folder that the code runs in."""
    digest: bytes
    """Of the code."""
    loaded: Sequence[Any]
    """What ``load`` has made of the held-out rows and of the others; empty without data."""
    sample: Callable[[Sequence[int]], Sample]
    """Returns a few of the site's rows, or made-up rows for a model whose first input has this shape.

    It may raise ``Unproven``.
    """
    inputs: Inputs
    """Without data: made-up inputs with the shapes that a site's rows give; empty if those are not known."""
    reported: Sequence[ColumnInfo] = ()
    """The columns as the job's sites have reported them."""

    def write(self, file: Path, fallback: str, contract_text: str, build_untrained: Callable[[], nn.Module]) -> Written:
        """Write the ONNX file; ``fallback``: as in ``ExportRequest``. ``contract_text``: ``Job.contract``.

        Raises:
            AttemptFailed, MemoryError: as ``to_onnx``, or the code fails.
        """
        from agent.workers.training.inherited_file import published_parts  # noqa: PLC0415 - it loads ONNX

        contract = read_contract(contract_text)
        if self.bundle.has_predict:
            anew = partial(as_served, self.bundle, self.source)
            names, inputs = self.describe_predict()
            # Samples have their columns in another order than the table that the served version was trained on.
            places = {name: at for at, name in enumerate(contract.columns)}
            columns = tuple(sorted(names.columns, key=lambda column: places.get(column.name, len(places))))
            made, names = export_with_predict(self.model, replace(names, columns=columns), inputs, anew)
        else:
            inputs = self.example()
            made, names = (export_checked(self.model, inputs, "output"), ModelNames(tensors_only=DIFFERS))
            if fallback != TENSORS:
                sample = partial(self.sample, next(iter(inputs.values())).shape)
                names = find_names(self.model, inputs, self.code, self.bundle, self.source, sample, self.digest)
            names = replace(names, prediction=None) if fallback else names
        with file.open("wb") as out:
            out.writelines(published_parts(made.content, names, contract, self.reported))
        reaction = find_reaction(self.model, inputs, build_untrained)
        if reaction and self.bundle.has_predict:
            reaction = FAINT  # ``predict`` may add rules of its own, so the metrics must agree
        return Written(made.error_max, made.mixes_rows, _form(names), reaction)

    def write_fine_tuned(self, model: FineTuned, kind: str, file: Path, fallback: str) -> Written:
        """Write a model of transformers as the ``kind`` that a job publishes.

        Without a ``kind``, write an archive of the model's folder.

        Raises:
            AttemptFailed, MemoryError: it cannot be merged or converted.
        """
        use = ClassifierUse()
        if labels := model.labels():
            with suppress(Unproven):
                use = classifier_use(self.model, len(labels), self.code, self.sample(self.input_shape()))
            self.model.cpu()  # ``evaluate`` may have moved it
        is_unconfirmed = kind == "pipeline" and not use.names(()).columns
        model.classes, model.tokens_max = use.classes, use.tokens_max
        model.is_unnamed = bool(fallback) or is_unconfirmed
        if not kind:
            model.write_archive(file)
            return Written()
        if kind != "pipeline" or model.is_detector:
            write_published(model, kind, file)
            return Written()
        labels = model.labels()
        is_named = labels[0] != f"{UNNAMED}0"
        names = ModelNames() if fallback == TENSORS else use.names(labels if is_named and use.classes else ())
        write_published(model, kind, file, {CLASSIFIER_NOTE: names.written()})
        return Written(answers=NAMES if is_named else _form(names))

    def describe_predict(self) -> tuple[ModelNames, Inputs]:
        """As the function of this name, for code with ``predict``."""
        try:
            sample = self.sample(self.input_shape())
        except Unproven as error:
            raise AttemptFailed(NOT_SERVED, why=str(error), summary=NOT_SERVED) from None
        with self.code.reported():
            return describe_predict(self.model, self.code.predict, self.bundle, sample, self.digest)

    def input_shape(self) -> Sequence[int]:
        """Return the shape of the first input in the code's ``example``; empty without one."""
        return next(iter(self.example().values())).shape if self.code.function("example") else ()

    def try_example(self) -> None:
        """Call the model as the export will; raises as ``example``."""
        # The export converts the model instead, which here would take memory that training needs.
        dtype = next((parameter.dtype for parameter in self.model.parameters()), torch.float32)
        inputs = {
            name: tensor.to(dtype) if tensor.is_floating_point() else tensor for name, tensor in self.example().items()
        }
        with self.code.reported(), torch.no_grad():
            call(self.model.eval(), inputs)

    def example(self, missing: str = NO_EXAMPLE, rows: int = 1) -> Inputs:
        """Return an input for the model.

        It comes from the code's ``example``, or else is the first ``rows`` that the evaluation gives the model.

        Raises:
            AttemptFailed: there is none, and the text is ``missing``; or the code fails.
        """
        with self.code.reported():
            if (example := self.code.function("example")) is not None:
                return named_inputs(self.model, example())
            if self.inputs:
                return named_inputs(self.model, self.inputs)
            for data in self.loaded or self._made_up():
                if (found := self._first_inputs(data, rows)) is not None:
                    return named_inputs(self.model, found)
        raise AttemptFailed(missing, summary=missing)

    def _made_up(self) -> list[Any]:
        loaded = []
        with quietly():
            sample, load = self.sample(()), Preprocessing(self.code.function, ()).load
            loaded.append(load(table_of(sample.columns, sample.rows)))
        return loaded

    def _first_inputs(self, data: Any, rows: int) -> Any:
        first = first_inputs(data, rows)
        match data if first is None else (first, None):
            case (Tensor() as inputs, _) if len(inputs):
                is_raw = self.code.function("train") and self.code.function("evaluate")
                return inputs[:rows] if is_raw else scaled(inputs[:rows])
            case (tuple() as inputs, _) if all(map(_has_rows, inputs)):
                return tuple(tensor[:rows] for tensor in inputs)
            case (Mapping() as inputs, _) if all(map(_has_rows, inputs.values())):
                return {name: tensor[:rows] for name, tensor in inputs.items()}
            case _:
                given = {}
                with quietly():
                    steps = Preprocessing(self.code.function, ())
                    given = steps.first_call(self.model.eval(), data) or {}
                self.model.cpu()  # ``evaluate`` may have moved it
                given.pop("labels", None)  # with them, a model of transformers adds its loss
                return {name: tensor[:rows] for name, tensor in given.items() if _has_rows(tensor)} or None


def _has_rows(value: object) -> bool:
    return isinstance(value, Tensor) and value.dim() > 0 and len(value) > 0


def _form(names: ModelNames) -> str:
    if names.entries:
        return PREDICT
    return NAMES if names.prediction else OUTPUTS if names.columns else TENSORS
