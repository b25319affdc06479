"""Proposes how a job's code uses a classifier of transformers.

That is the order of the classes, the columns of text, and where the code cuts texts off.
"""

from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from agent.logic.serving.named.model_names import CLASS, TEXT, Column, ModelNames, Prediction
from agent.workers.training import default_loop
from agent.workers.training.answers.comparison import quietly
from agent.workers.training.job_code import JobCode
from agent.workers.training.naming.predictions import class_order
from agent.workers.training.naming.preprocessing import Preprocessing
from agent.workers.training.naming.row_tables import Row, Sample, filler, table_of

LONG_TEXT = "a " * 10_000
"""More tokens than an encoder takes."""
TEXTS_MAX = 2
"""A pipeline takes a text or a pair."""


@dataclass(frozen=True)
class ClassifierUse:
    """What was found out; the check of the answers confirms or refutes it."""

    texts: tuple[Column, ...] = ()
    """In the order in which the code reads them."""
    others: tuple[Column, ...] = ()
    """The other columns that it reads."""
    target: Column | None = None
    classes: tuple[str, ...] = ()
    """The target's, in the order of the model's outputs."""
    tokens_max: int = 0
    """0: the code does not cut texts off."""

    def names(self, labels: tuple[str, ...]) -> ModelNames:
        """Return the note for the check.

        ``labels`` are the labels that the model is published with; empty if they name nothing.
        """
        target = self.target.name if self.target and {*labels} == {*self.target.classes} else ""
        return ModelNames(
            self.texts if len(self.texts) <= TEXTS_MAX else (),
            Prediction(0, labels, is_logits=True, target=target) if labels else None,
            code="tokenizer",
            unused=tuple((column, filler(column)) for column in self.others),
        )


def classifier_use(model: nn.Module, count: int, code: JobCode, sample: Sample) -> ClassifierUse:
    """Run the code on a few rows; ``count``: the model's classes."""
    steps, found = Preprocessing(code.function, ()), ClassifierUse()

    def targets_of(row: Row) -> Tensor | None:
        with suppress(Exception):  # of the job's code, which may leave this row out
            data = steps.load(table_of(sample.columns, [row]))
            if steps.evaluate is None:
                return default_loop.pairs_of(data, slice(1))[1]
            return torch.as_tensor(steps.evaluate(model, data)["targets"])
        return None

    with quietly(), torch.no_grad():
        whole = table_of(sample.columns, sample.rows)
        data = steps.load(whole)
        with suppress(Exception):  # its metrics may need more rows
            (steps.evaluate or default_loop.evaluate)(model.eval(), data)
        by_name = {column.name: column for column in sample.read(whole.reads)}
        read = [by_name[name] for name in whole.reads]
        texts = tuple(column for column in read if column.type == TEXT)
        row = next((candidate for candidate in sample.rows if targets_of(candidate) is not None), sample.rows[0])
        orders = ((column, class_order(column, count, row, targets_of)) for column in read if column.type == CLASS)
        target, classes = next((pair for pair in orders if pair[1]), (None, ()))
        others = tuple(column for column in read if column not in texts)
        found = ClassifierUse(texts, others, target, classes)
        long = table_of(sample.columns, [row | {column.name: LONG_TEXT for column in texts}])
        given: Any = steps.first_call(model, steps.load(long))
        if (tokens := given["input_ids"].shape[1]) < len(LONG_TEXT) // 2:
            mask = given.get("attention_mask")
            found = ClassifierUse(texts, others, target, classes, tokens if mask is None else int(mask[0].sum()))
    return found
