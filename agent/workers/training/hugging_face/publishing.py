"""Publishes a job's model of transformers as one file, as ``atoll model push`` would. Features have the publishers."""

import mmap
import tempfile
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from pathlib import Path
from types import MappingProxyType
from typing import Any

from numpy.typing import NDArray
from torch import nn

from agent.drivers.model_files.joined_files import append_graph, split
from agent.drivers.system.feature_registry import load_all
from agent.foundation.errors import AtollError
from agent.logic.serving.onnx.metadata_props import encoded_notes
from agent.logic.training.code_report_filter import NOT_CONVERTED, NOT_PUBLISHED, NOT_RUN
from agent.logic.training.trainer_messages import AdapterOutline, AttemptFailed, CheckReply, EvaluateReply
from agent.workers.training.hugging_face.fine_tuned import FineTuned, explained, published_kind

Evaluate = Callable[[nn.Module], EvaluateReply]
"""Runs the job's evaluation on the held-out rows."""
Classify = Callable[[str, str | None], tuple[NDArray[Any], NDArray[Any]]]
"""Returns the probabilities and the logits for a text, or a pair."""
_PUSH_INSTEAD = "leave out publish; `atoll job result` gives a directory that you can push"


class EvaluationEnded(AtollError):
    """Ends the evaluation; the job's log does not report errors of this class."""


class FineTunedPublisher(ABC):
    """For one value of ``publish_as``. Each round loads it, so it imports converters only when it needs them."""

    @abstractmethod
    def check_model(self, model: FineTuned, kind: str, *, tries_tokenizer: bool) -> AdapterOutline | None:
        """As ``check_publishable``."""

    @abstractmethod
    def write(self, model: FineTuned, file: Path, notes: Mapping[str, str]) -> None:
        """As ``write_published``."""

    @abstractmethod
    def check_file(self, model: FineTuned, file: int, evaluate: Evaluate) -> CheckReply:
        """As ``check_published``."""

    def open_classifier(self, file: mmap.mmap) -> Classify:  # noqa: ARG002 - a subclass uses it
        """Load a published text classifier as sites serve it. Only a publisher of those is asked."""
        raise AssertionError(f"{type(self).__name__} publishes no classifiers")


class MergingPublisher(FineTunedPublisher):
    """Publishes the whole model, with its adapter merged, as one of ``agent.drivers.model_files.joined_files``."""

    def explain_refusal(self, model: FineTuned) -> str:  # noqa: ARG002 - subclasses use it
        """Return why sites could not serve the model's architecture; empty if they can."""
        return ""

    def explain_tokenizer_refusal(self, model: FineTuned) -> str:  # noqa: ARG002 - a subclass uses it
        """Return why sites could not serve the model with its tokenizer; empty if nothing is known against that."""
        return ""

    @abstractmethod
    def convert(self, model: FineTuned, merged: Path, converted: Path) -> tuple[bytes, Path]:
        """Convert the folder ``merged`` into a new one, and return the graph and the file of its weights."""

    @abstractmethod
    def check(self, model: FineTuned, graph: bytes, weights: mmap.mmap, evaluate: Evaluate) -> CheckReply:
        """Compare the converted model with the evaluated one, whose adapter is not merged yet."""

    def check_model(self, model: FineTuned, kind: str, *, tries_tokenizer: bool) -> None:
        """See ``FineTunedPublisher``."""
        if model.is_detector and kind == "pipeline":
            return  # its base was checked when the job was submitted
        mend = _PUSH_INSTEAD
        if published_kind(model.model) != kind:
            why = f"publish_as is {kind!r}, and the model is a {type(model.inner or model.model).__name__}"
            mend = "leave out publish_as"
        elif obstacle := model.find_merge_obstacle():
            why, mend = obstacle, "use get_peft_model with LoRA"
        elif model.tokenizer() is None:
            why, mend = "it has no tokenizer", "put its files into the directory of the base"
        else:
            why = self.explain_refusal(model)
        if not why and tries_tokenizer and (why := self.explain_tokenizer_refusal(model)):
            mend = "correct the tokenizer in the base, or leave out publish"
        if why:
            raise AttemptFailed("the job cannot publish its model", why=why, mend=mend, summary=NOT_PUBLISHED)

    def write(self, model: FineTuned, file: Path, notes: Mapping[str, str]) -> None:
        """See ``FineTunedPublisher``."""
        with tempfile.TemporaryDirectory(dir=file.parent) as scratch:
            merged, converted = Path(scratch, "merged"), Path(scratch, "converted")
            model.save(merged)
            with explained(NOT_CONVERTED):
                graph, weights = self.convert(model, merged, converted)
            append_graph(weights, graph + encoded_notes(notes))
            weights.replace(file)

    def check_file(self, model: FineTuned, file: int, evaluate: Evaluate) -> CheckReply:
        """See ``FineTunedPublisher``."""
        weights = mmap.mmap(file, 0, access=mmap.ACCESS_READ)
        return self.check(model, bytes(split(weights)[0]), weights, evaluate)


def load_publisher(kind: str) -> FineTunedPublisher:
    """Return the publisher for a value of ``publish_as``.

    Raises:
        AttemptFailed: this program lacks its feature.
    """
    found: list[type[FineTunedPublisher]] = load_all(
        lambda manifest: (publisher.subclass for publisher in manifest.training.publishers if publisher.kind == kind)
    )
    if not found:
        raise AttemptFailed(
            "the job cannot publish its model",
            why=f"this site's program lacks the feature for models of the kind {kind}",
            mend=_PUSH_INSTEAD,
            summary=NOT_PUBLISHED,
        )
    return found[0]()


def check_publishable(model: FineTuned, kind: str, *, tries_tokenizer: bool = False) -> AdapterOutline | None:
    """Say before the first round what would fail after the last, and describe an adapter that is published alone.

    ``tries_tokenizer`` is false for jobs that earlier releases ran: they train, and give a folder, with any tokenizer.

    Raises:
        AttemptFailed: the job cannot publish the model as this kind.
    """
    return load_publisher(kind).check_model(model, kind, tries_tokenizer=tries_tokenizer)


def write_published(model: FineTuned, kind: str, file: Path, notes: Mapping[str, str] = MappingProxyType({})) -> None:
    """Write the file that sites serve, with further ``notes``.

    Raises:
        AttemptFailed: the model cannot be merged or converted, or sites would not tokenize as transformers does.
    """
    load_publisher(kind).write(model, file, notes)


def check_published(model: FineTuned, kind: str, file: int, evaluate: Evaluate) -> CheckReply:
    """Compare the ``file`` that a job would publish with the model that this site has evaluated.

    Raises:
        AttemptFailed: the file cannot be run, or the job's code fails.
    """
    publisher = load_publisher(kind)
    with explained(NOT_RUN):
        return publisher.check_file(model, file, evaluate)
