"""Decides from which output of a trained model each output of a version with tensors is computed."""

from dataclasses import dataclass

from agent.foundation.errors import UsageError
from agent.logic.bundles.column_kinds import listed_columns
from agent.logic.serving.inheritance.contract import (
    CLASS,
    CLASS_INDEX,
    LOGITS,
    NUMBER,
    PROBABILITIES,
    SHARE,
    UNKNOWN,
    Contract,
    Tensor,
)
from agent.logic.serving.named.answers import whole_number
from agent.logic.serving.named.model_names import ModelNames

INHERITED_NOTE = "atoll.inherited"
"""Marks a file that has inherited tensors. Its value is the version of the format."""


@dataclass(frozen=True, slots=True)
class Source:
    """An output of the trained model."""

    output: int
    meaning: str
    classes: tuple[str, ...] = ()
    scale: float = 1.0
    offset: float = 0.0


def sources_of(contract: Contract, names: ModelNames) -> list[Source]:
    """Return a source for each output of the contract.

    Raises:
        UsageError: the model cannot inherit the tensors.
    """
    if not names.terms:
        raise UsageError(
            names.tensors_only or "the job's code does not fit into the model's file",
            mend="define a predict that uses only tensor operations, on columns of float32",
        )
    if new := sorted({column.name for column in names.columns} - {*contract.columns}):
        raise UsageError(
            f"the job reads {listed_columns(new)}", mend=f"read only the collected {listed_columns(contract.columns)}"
        )
    if coded := [column.name for column in names.columns if column.classes]:
        raise UsageError(f"the job has classes for {listed_columns(coded)}", mend="read the inputs as numbers")
    if not contract.outputs:
        raise UsageError("the served version's outputs are not known", mend="submit the job when it responds")
    return [_source(output, contract, names) for output in contract.outputs]


def _source(output: Tensor, contract: Contract, names: ModelNames) -> Source:
    for at, entry in enumerate(names.entries):
        if entry.path == (output.name,) and not entry.classes:
            return Source(at, UNKNOWN)
    fitting = [source for source in _offered(names) if _fits(source, output, contract)]
    if len(fitting) != 1:
        is_unordered = not contract.classes and any(source.classes for source in _offered(names))
        labels = "name its classes in the file's metadata `labels`, or " * is_unordered
        raise UsageError(
            f"it is not certain what the served output {output.name!r} means",
            mend=f"{labels}return {output.name!r} from predict, exactly as applications expect it",
        )
    if fitting[0].classes and (lost := [name for name in contract.classes if name not in fitting[0].classes]):
        raise UsageError(f"the job lacks the class {lost[0]!r}", mend="add it to classes, in this spelling")
    return fitting[0]


def _offered(names: ModelNames) -> list[Source]:
    prediction = names.prediction
    if prediction is None:
        return _list_entry_sources(names)
    if prediction.classes:
        meaning = LOGITS if prediction.is_logits else PROBABILITIES
        return [Source(prediction.output, meaning, prediction.classes)]
    return [Source(prediction.output, NUMBER, (), term.scale, term.offset) for term in prediction.values]


def _list_entry_sources(names: ModelNames) -> list[Source]:
    """Return the entries of an answer that have classes, or are named after a column that the model predicts."""
    targets = {(column.name,) for column, _ in names.unused}
    sources = []
    for output, entry in enumerate(names.entries):
        if not entry.classes and entry.path not in targets:
            continue
        if entry.is_probabilities:
            meaning = PROBABILITIES
        elif entry.classes:
            meaning = CLASS
        else:
            meaning = NUMBER
        sources.append(Source(output, meaning, entry.classes))
    return sources


def _fits(source: Source, output: Tensor, contract: Contract) -> bool:
    if source.meaning == NUMBER:
        return output.meaning in (NUMBER, SHARE) and len(contract.outputs) == 1
    if output.meaning == CLASS:
        return output.datatype == "BYTES" or None not in map(whole_number, source.classes)
    if output.meaning == CLASS_INDEX or source.meaning == CLASS:
        return output.meaning == CLASS_INDEX
    # Beside another output, a single probability may as well be that of the answered class.
    is_of_second = len(contract.classes) == len(source.classes) == 2 and len(contract.outputs) == 1  # noqa: PLR2004
    return output.meaning in (PROBABILITIES, LOGITS) or (output.meaning == SHARE and is_of_second)
