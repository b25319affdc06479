"""Tells a job's author how its model will differ from the served version, before any site declines it."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from agent.cli.shared.client import AdminClient
from agent.cli.shared.output import clean
from agent.foundation.errors import NotFound, UsageError
from agent.logic.bundles import column_kinds
from agent.logic.bundles.column_kinds import column_name, listed_columns
from agent.logic.federation.job_spec import JobSpec
from agent.logic.serving.inheritance.contract import read_contract
from agent.logic.serving.inheritance.probing import Probe
from agent.logic.serving.inheritance.rows import displaced_keys, inherited_names
from agent.logic.serving.inheritance.tensors import sources_of
from agent.logic.serving.model_signature import PYTHON, Signature, signature_of_metadata
from agent.logic.serving.named.model_names import ANY_COLUMN, CLASS, DATE, IMAGE, NUMBER, TEXT, ModelNames, names_of
from agent.wire.answers.jobs import ServedContract
from agent.wire.data_report import ColumnInfo

MANUAL = "docs/train/predict.md, Replace a served model"
OLDER_SITES = "sites with an older Atoll could not check or serve such a model; upgrade them first"
_KINDS = {TEXT: column_kinds.TEXT, CLASS: column_kinds.TEXT, DATE: column_kinds.DATES}


@dataclass(frozen=True)
class ReplacedVersion:
    """The version that a job's model has to stand in for; without a ``name`` there is none."""

    name: str = ""
    signature: Signature | None = None
    contract: str = ""
    """For ``Job.contract``."""
    problem: str = ""
    """Why the contract is missing or incomplete."""
    target: str = ""

    def columns(self, spec: JobSpec) -> tuple[ColumnInfo, ...]:
        """Return the columns that samples of this version have."""
        assert self.signature is not None, "it has a contract"
        contract = read_contract(self.contract)
        kinds = dict.fromkeys((*contract.columns, *contract.optional, self.target), column_kinds.NUMBERS)
        for column in Probe(self.signature, {}).columns:
            kinds[column_name(column.name)] = _KINDS.get(column.type, column_kinds.NUMBERS)
            if column.type == IMAGE:
                kinds[IMAGE] = column_kinds.COLOUR
        kinds |= dict.fromkeys(map(column_name, spec.classes), column_kinds.CLASSES)
        return tuple(ColumnInfo(name, kind, is_named=True) for name, kind in kinds.items())

    def warnings(self, names: ModelNames | None, kind: str = "") -> list[str]:
        """Describe the differences; ``names``: the exported model's, which has none if it has inherited tensors.

        ``kind``: the job's ``publish_as``.
        """
        found = [f"the model cannot inherit the contract of {self.name}: {self.problem}"] if self.problem else []
        differences = [*self._differences(names)] if names is not None and self.contract else []
        if kind and self.signature is not None and not {"task", "tasks"} & dict(self.signature.notes).keys():
            differences.append("it responds as a model of transformers does; define predict in code of your own")
        found += [f"the model will differ from {self.name}, so sites may decline it: {text}" for text in differences]
        return [clean(f"{text} ({MANUAL})") for text in found]

    def route_warnings(self, names: ModelNames | None) -> list[str]:
        """Warn if the model takes the served version's requests only over ``ask``; ``names``: as for ``warnings``."""
        is_python = self.signature is not None and self.signature.platform == PYTHON
        if names is None or not is_python or not self.contract or read_contract(self.contract).inputs:
            return []
        return [
            clean(
                f"the model will not take the requests of {self.name} over infer or gRPC, so move such applications to"
                " ask first. With better_on, a site that compares such a request declines the model; without, these"
                f" applications get errors ({MANUAL})"
            )
        ]

    def choices(self, names: ModelNames | None) -> list[str]:
        """Say what the model gives up for the served version's form; ``names``: as for ``warnings``."""
        if not self.contract:
            return []
        if names is None:
            lost = "named rows and predictions" if read_contract(self.contract).inputs else ""
        else:
            lost = ", ".join(map(repr, displaced_keys(names)))
        if not lost:
            return []
        advice = f"if applications need that instead, write inherit = false in the job file ({MANUAL})"
        return [clean(f"the form of {self.name} leaves no room for the model's own {lost}; {advice}")]

    def kept(self, names: ModelNames | None) -> str:
        """Say what a model without ``warnings`` inherits."""
        text = f"the model takes the requests of {self.name}, and responds in the same form"
        text += ", over ask" * bool(self.route_warnings(names))
        unread = [name for name in names.unread if name != ANY_COLUMN] if names else []
        return clean(f"{text}; it ignores {listed_columns(unread)}" if unread else text)

    def _differences(self, names: ModelNames) -> Iterator[str]:
        if (contract := read_contract(self.contract)).inputs:
            try:
                sources_of(contract, names)
            except UsageError as error:
                yield f"it has other tensors, because {error}"
            else:
                shapes = ", ".join(f"{output.name!r} {output.shape}" for output in contract.outputs)
                yield f"it has other tensors, because predict returns other shapes than {shapes}"
            return
        yield from inherited_names(contract, names)[1]
        if self.signature is not None and (served := names_of(self.signature)) is not None:
            yield from _between_trained(served, names)


def replaced_version(
    client: AdminClient, spec: JobSpec, raw: Mapping[str, Any], *, has_predict: bool
) -> ReplacedVersion:
    """Ask the site's agent; ``raw``: the job file. Raises as ``AdminClient.post``."""
    if not (spec.inherit and spec.publish and (spec.code or spec.trees)):
        return ReplacedVersion()
    try:
        found = ServedContract.read(client.post("/1/contracts", dict(raw)))
    except NotFound:  # an older agent
        return ReplacedVersion()
    if not found:
        return ReplacedVersion()
    signature = signature_of_metadata(found.metadata) if "metadata" in found else None
    name = f"{spec.publish}:{signature.version}" if signature else spec.publish
    contract = found.contract
    # Older sites serve inherited tensors, but their check of the file fails unless the job has ``predict``.
    if contract and found.has_older_sites and not (has_predict and read_contract(contract).inputs):
        return ReplacedVersion(name, signature, problem=f"{OLDER_SITES}: {found.older_sites}")
    return ReplacedVersion(name, signature, contract, found.problem, column_name(found.target or "label"))


def _between_trained(served: ModelNames, names: ModelNames) -> Iterator[str]:
    before = {column.name: column for column in served.columns}
    for column in names.columns:
        old = before.get(column.name, column)
        if old.may_be_missing and not column.may_be_missing:
            yield f"it refuses null for {column.name!r}; replace NaN in the job's code"
        if column.type == NUMBER and (words := [name for name in old.classes if any(map(str.isalpha, name))]):
            yield f"it needs numbers for {column.name!r}; list its values, such as {words[0]!r}, under classes"
        if column.classes and (lost := [name for name in old.classes if column.numbers.number(name) < 0]):
            yield f"it refuses {lost[0]!r} for {column.name!r}; add that to classes"
    old_classes, classes = (_classes(note) for note in (served, names))
    if (served.terms and served.terms != names.terms) or classes[: len(old_classes)] != old_classes:
        yield (
            "its tensors have other columns, scales or classes, which matters only to applications that send tensors"
            " instead of rows; keep the earlier job's features and classes, in their order"
        )


def _classes(names: ModelNames) -> list[str]:
    return [name for part in (names.prediction, *names.entries) if part is not None for name in part.classes]
