"""A trained model of transformers, perhaps inside peft, and the folder that transformers loads it from.

peft merges its own adapters, so each kind of them is merged as its makers intend.
"""

import json
import shutil
import sys
import tarfile
import tempfile
import warnings
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from agent.drivers.model_files.residency_labels import label_tensors, whole_file
from agent.foundation.errors import AtollError
from agent.logic.bundles.base_folder import FOLDER
from agent.logic.bundles.code_bundle import CodeBundle
from agent.logic.training.code_report_filter import NOT_MERGED, NOT_PUBLISHED
from agent.logic.training.trainer_messages import AttemptFailed, PublishedKind
from agent.workers.sandbox.out_of_memory import is_out_of_memory
from agent.workers.training.model_outputs import named_tensors
from agent.workers.training.state_dicts import is_shared

ERROR_MAX = 2e-3
"""Allowed difference after merging, as a share of the largest output. Sums in another order make about 1e-5."""
HALF_ERROR_MAX = 3e-2
"""As ``ERROR_MAX``, if the job computes in half precision, which has also rounded constants of the model."""
UNNAMED = "LABEL_"
"""What transformers puts before the number of a class without a name."""
_COPIED = ("preprocessor_config.json", "processor_config.json")
"""Files of the base that neither the model nor the tokenizer saves."""


def transformers_model(model: nn.Module) -> Any:
    """Return the model of transformers that this is, or that peft has wrapped; None for a class of the job's own."""
    if (peft := sys.modules.get("peft")) is not None and isinstance(model, peft.PeftModel):
        model = model.get_base_model()
    return model if type(model).__module__.startswith("transformers.") else None


def published_kind(model: nn.Module) -> PublishedKind:
    """Return the kind of model that a push would make of it; empty if a job exports it to ONNX."""
    name = type(transformers_model(model)).__name__
    if name.endswith(("ForCausalLM", "LMHeadModel")):
        return "language"
    return "pipeline" if name.endswith("ForSequenceClassification") else ""


class FineTuned:
    """A job's model, with the tokenizer and the names of classes that belong to it."""

    def __init__(
        self, model: nn.Module, bundle: CodeBundle, source: Path, variables: Iterable[object], publish_base: str = ""
    ) -> None:
        """``source``: the code's folder. ``variables``: those at the top of its main file."""
        self.publish_base = publish_base
        """As in ``Job``."""
        self.result_label: tuple[str, ...] = ()
        """As in ``Job``."""
        self.model, self.inner = model, transformers_model(model)
        self._bundle, self._base, self._variables = bundle, source / FOLDER, [*variables]
        self.is_detector = bundle.is_detector
        is_half = any(parameter.dtype in (torch.float16, torch.bfloat16) for parameter in model.parameters())
        self.classes: tuple[str, ...] = ()
        """The job's, in the order of a classifier's outputs; empty: not known."""
        self.is_unnamed = False
        """A classifier's labels become numbers, also if the code has named them."""
        self.tokens_max = 0
        """Where the code cuts texts off; 0: where its tokenizer does."""
        self.error_max = HALF_ERROR_MAX if is_half else ERROR_MAX

    def find_merge_obstacle(self) -> str:
        """Return why the adapter cannot be merged; empty if it can."""
        if self.model is self.inner:
            is_injected = any(hasattr(module, "base_layer") for module in self.model.modules())
            return "its adapter was added without get_peft_model" if is_injected else ""
        config: Any = self.model.active_peft_config
        if config.is_prompt_learning or getattr(config, "alora_invocation_tokens", None):
            return f"peft cannot merge this {type(config).__name__} into the weights"
        return ""

    def list_shared(self) -> list[str]:
        """Return the names of the parameters that the sites exchange."""
        return [name for name, _ in self.model.named_parameters() if is_shared(name, self._bundle.share)]

    def tokenizer(self) -> Any:
        """Return the code's tokenizer, to which it may have added tokens or a template, or else that of the base.

        Raises:
            AttemptFailed: the code has several.
        """
        from transformers import PreTrainedTokenizerBase  # noqa: PLC0415 - the job brings it

        own = {id(variable): variable for variable in self._variables if isinstance(variable, PreTrainedTokenizerBase)}
        if len(own) > 1:
            raise AttemptFailed(
                "it is not clear which tokenizer belongs to the model",
                why=f"the code's main file has {len(own)}",
                mend="keep one",
                summary=NOT_PUBLISHED,
            )
        return own.popitem()[1] if own else self.load_base_tokenizer()

    def load_base_tokenizer(self) -> Any:
        """Return the tokenizer as the base has it; None if it has none."""
        from transformers import AutoTokenizer  # noqa: PLC0415 - the job brings it

        if not any(self._base.glob("tokenizer*")) and not any(self._base.glob("vocab.*")):
            return None  # transformers would make an empty one
        return AutoTokenizer.from_pretrained(self._base, trust_remote_code=False)

    def merge(self) -> Any:
        """Return the model of transformers in float32, with the adapter merged into its weights.

        ``model`` cannot be used afterwards.

        Half precision would round away much of what was learned.
        """
        self.model.eval().float().cpu()
        if self.model is self.inner:
            return self.inner
        head, words = self.inner.get_output_embeddings(), None
        if head is not None and getattr(self.inner.config, "tie_word_embeddings", False):
            words = self.inner.get_input_embeddings()
        if words is not None and any(hasattr(module, "base_layer") for module in (head, words)):
            # peft would add the adapter of one of them to the matrix that both use.
            layer = getattr(head, "base_layer", head)
            layer.weight = nn.Parameter(layer.weight.detach().clone())
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", ".*tie_word_embeddings")
            wrapper: Any = self.model
            return wrapper.merge_and_unload(safe_merge=True)

    def save(self, folder: Path, *, with_adapter: bool = False) -> None:
        """Write the merged model, load it again and compare it with the trained model.

        With ``with_adapter``, peft's files are written too.

        Raises:
            AttemptFailed: it cannot be merged, or the folder would answer differently.
        """
        with explained(NOT_MERGED):
            if obstacle := self.find_merge_obstacle():
                raise ValueError(obstacle)
            if labels := self.labels():
                self.inner.config.id2label = dict(enumerate(labels))
                self.inner.config.label2id = {name: at for at, name in enumerate(labels)}
            if with_adapter and self.model is not self.inner:
                self._save_adapter(folder)
            wanted = self._outputs(self.model.eval().float().cpu())
            merged = self.merge()
            merged.save_pretrained(folder)
            self._save_rest(folder)
            merged.to("meta")  # makes room for the copy
            loaded, report = type(merged).from_pretrained(folder, output_loading_info=True)
            if others := sorted({*report["missing_keys"], *report["unexpected_keys"]}):
                raise ValueError(f"the code has added or removed {others[0]}")
            pairs = zip(self._outputs(loaded), wanted, strict=True)
            if not all(difference(*pair) <= self.error_max for pair in pairs):
                raise ValueError("after loading it gives other outputs, as if the code had hooks")

    def _save_adapter(self, folder: Path) -> None:
        wrapper: Any = self.model
        wrapper.save_pretrained(folder / "adapter")
        (folder / "adapter" / "README.md").unlink(missing_ok=True)  # an empty form

    def _save_unmerged(self, folder: Path) -> None:
        """Write what takes no more memory than training: the adapter, or else the model in its own types."""
        with explained(NOT_MERGED):
            if self.model is not self.inner:
                self._save_adapter(folder)
                return
            if obstacle := self.find_merge_obstacle():
                raise ValueError(obstacle)
            whole: Any = self.inner
            whole.save_pretrained(folder)
            self._save_rest(folder)

    def write_archive(self, file: Path, *, is_unmerged: bool = False) -> None:
        """Write the folder, with the adapter in a subfolder, as a tar file; raises as ``save``.

        ``is_unmerged``: there is no room for the merged model in float32.
        """
        with tempfile.TemporaryDirectory(dir=file.parent) as made, tarfile.open(file, "w") as out:
            if is_unmerged:
                self._save_unmerged(Path(made))
            else:
                self.save(Path(made), with_adapter=True)
            for path in sorted(member for member in Path(made).rglob("*") if member.is_file()):
                entry = tarfile.TarInfo(path.relative_to(made).as_posix())  # without time and owner
                member = whole_file(path)
                if self.result_label and path.suffix == ".safetensors":
                    member = label_tensors(member, self.result_label)
                entry.size = member.size
                with member.open() as content:
                    out.addfile(entry, content)

    def save_without_weights(self, folder: Path) -> None:
        """Write the settings and the tokenizer of a text generator, as ``save`` would."""
        self.inner.config.save_pretrained(folder)
        self.inner.generation_config.save_pretrained(folder)
        self._save_rest(folder)

    def _save_rest(self, folder: Path) -> None:
        if (tokenizer := self.tokenizer()) is not None:
            tokenizer.model_max_length = self.tokens_max or tokenizer.model_max_length
            tokenizer.save_pretrained(folder)
        # ``from_config`` does not read the base's settings for generating, which name the tokens that end an answer.
        settings = getattr(self.inner, "generation_config", None)
        is_derived = getattr(settings, "_from_model_config", False)
        for name in (*_COPIED, *["generation_config.json"] * is_derived):
            if (self._base / name).is_file():
                shutil.copyfile(self._base / name, folder / name)

    def labels(self) -> tuple[str, ...]:
        """Return the labels that the code has given a classifier, or else ``classes``; empty for other models.

        If the job has classes, the base's labels are for another task.
        """
        config = self.inner.config
        if "Classification" not in type(self.inner).__name__:
            return ()
        numbers = tuple(f"{UNNAMED}{at}" for at in range(config.num_labels))
        names = tuple(str(config.id2label[at]) for at in range(config.num_labels))
        of_base = json.loads((self._base / "config.json").read_bytes()).get("id2label")
        is_inherited = {str(at): name for at, name in enumerate(names)} == of_base or names == numbers
        if self.is_unnamed:
            return numbers
        has_classes = any(len(class_list.names) >= len(names) for class_list in self._bundle.classes)
        return (self.classes or numbers) if is_inherited and has_classes else names

    def _outputs(self, model: nn.Module) -> list[Tensor]:
        """Return what it makes of a few tokens; nothing if it does not read text."""
        if self.inner.main_input_name != "input_ids":
            return []
        with torch.no_grad():
            given = {name: tensor[:1] for name, tensor in self.inner.dummy_inputs.items()}
            return [tensor for _, tensor in named_tensors(model(**given))[:1]]


def difference(found: Tensor, wanted: Tensor) -> float:
    """Return the largest difference as a share of the largest output, or of 1; infinite for another shape."""
    if found.shape != wanted.shape:
        return float("inf")
    found, wanted = found.cpu().float(), wanted.cpu().float()
    return float((found - wanted).abs().max() / wanted.abs().max().clamp(min=1))


@contextmanager
def explained(what: str) -> Iterator[None]:
    """Turn the errors of libraries into ``AttemptFailed`` or ``MemoryError``.

    ``what`` is a text that other sites may see.
    """
    try:
        yield
    except AttemptFailed:
        raise
    except Exception as error:  # noqa: BLE001 - transformers, peft and the exporter raise many kinds
        cause = error.__cause__ or error  # the exporter's own text is a page of advice
        if is_out_of_memory(cause):
            raise MemoryError(what) from None
        why = str(error) if isinstance(error, AtollError | ValueError) else f"{type(cause).__name__}: {cause}"
        raise AttemptFailed(what, why=why, summary=what) from None
