"""Loads the fixed part of a job's model from a safetensors file, as Hugging Face publishes it.

Such a file often describes only a part of the model, or has tensors for another task. So its names also match without
their common prefix, below one of the model's attributes, or inside peft's wrappers, and tensors that the model lacks
are ignored. A wrong name must not leave a part of the model random, so each parameter must either be in the file or be
shared between the sites.
"""

import os
import re
import weakref
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import Final

import torch
from torch import Tensor, nn

from agent.foundation.errors import Malformed
from agent.logic.bundles.base_folder import VOCABULARY_TENSOR
from agent.logic.training.code_report_filter import BASE_DIFFERS
from agent.logic.training.safetensors_header import parse_tensor_file
from agent.logic.training.trainer_messages import AttemptFailed
from agent.workers.training.mapped_tensors import PIECE_VALUES, TYPES, map_privately, view_of
from agent.workers.training.state_dicts import is_shared

OLD_NAMES: Final = {".gamma": ".weight", ".beta": ".bias"}
"""The names of LayerNorm's tensors in files that were converted from TensorFlow, such as BERT's."""
SHOWN = 3
FIRST_VALUES = 64
ORIGINAL: Final = ".original_module."
"""In the names of a layer that peft has replaced by a copy for training."""
_COPY: Final = re.compile(r"\.modules_to_save\.[^.]+\.")
_WRAPPERS: Final = re.compile(
    r"(?<![^.])(base_model\.model|base_layer|original_module|token_adapter|modules_to_save\.[^.]+)\."
)


class BaseModel:
    """The tensors of a job's base file."""

    def __init__(self, content: memoryview, *, is_folder: bool = False, descriptor: int | None = None) -> None:
        """``content``: the mapped file. ``is_folder``: it was packed from one, which the code can open.

        ``descriptor``: of the file, so that models can use a large one in place; the caller may close it.

        Raises:
            Malformed: it is not a safetensors file.
        """
        self._content, self._is_folder = content, is_folder
        found = parse_tensor_file(content)
        found.check_size(len(content))
        self._descriptor = os.dup(descriptor) if descriptor is not None and found.is_large else None
        if self._descriptor is not None:
            weakref.finalize(self, os.close, self._descriptor)
        self._tensors = {**found.tensors}
        self._is_from_a_job = found.is_from_a_job
        """Then its integers, such as BatchNorm's counter, are float32 means."""
        self.files: dict[str, memoryview] = {}
        """The folder's vocabularies, by name."""
        for name, tensor in found.tensors.items():
            if name.startswith(VOCABULARY_TENSOR):
                self.files[name.removeprefix(VOCABULARY_TENSOR)] = content[tensor.start : tensor.end]
                del self._tensors[name]
        if not self._tensors and not self.files:  # a model that begins at random gets only its tokenizer
            raise Malformed("the safetensors file has no weights")

    def load(self, model: nn.Module, share: Sequence[str]) -> Sequence[str]:
        """Copy the tensors into the model, and freeze its parameters that do not travel.

        What transformers has read itself keeps its values: PiSSA, for one, moves a part of each matrix into the
        adapter.

        ``share``: patterns of those that travel. Returns the names that the model lacks.

        Raises:
            AttemptFailed: a tensor has another shape, or a parameter is neither in the file nor shared.
        """
        state = model.state_dict(keep_vars=True)
        shared = {tensor.data_ptr() for name, tensor in state.items() if is_shared(name, share)}
        trained = _trained_names(state, shared)
        sources = {
            own: name
            for own, name in _stored_names(self._tensors, state).items()
            if self._fits(name, state[own], is_trained=_without_peft(own) in trained)
        }
        # Weights that are tied have several names, and the file has one of them.
        filled = {state[own].data_ptr() for own in sources}
        used = set(sources.values())
        lacking = dict.fromkeys(name for name in self._tensors if name not in used)
        has_read = self._is_folder and any(
            self._holds(name, state[own]) and _is_learned(state[own]) for own, name in sources.items()
        )
        if not has_read:
            _refuse_derived_adapters(model)
        unread = _outside_transformers(model, state) if has_read else state
        self._fill(unread, sources, filled, self._find_mappable(state, sources, shared) & unread.keys())
        for name, parameter in model.named_parameters():
            if parameter.data_ptr() in shared:
                continue
            is_replaced = ORIGINAL in name and _without_peft(name) in trained
            if parameter.data_ptr() not in filled and not is_replaced:
                lacking.pop(self._find_renamed(name, parameter, lacking, has_read=has_read), None)
            parameter.requires_grad = False
        return [*lacking]

    def _find_renamed(self, name: str, parameter: Tensor, lacking: Mapping[str, None], *, has_read: bool) -> str:
        """Return the file's name for a parameter: ``from_pretrained`` gives the tensors of some models new names.

        Raises:
            AttemptFailed: the file does not have it, or transformers has not read the file.
        """
        if has_read:
            for stored in (*lacking, *self._tensors):
                if self._holds(stored, parameter):
                    return stored
        raise _unfit(
            f"{name!r} of the model is neither in the base nor in share",
            f"the base has {_some(lacking or self._tensors)}",
            "correct share in the job file, or the names in the model",
        )

    def _fits(self, name: str, place: Tensor, *, is_trained: bool) -> bool:
        """Whether a tensor belongs in this place; a new head, which is trained and shared, may have another shape."""
        stored = self._tensors[name]
        is_same_kind = TYPES[stored.dtype].is_floating_point == place.is_floating_point()
        if not (is_same_kind or self._is_from_a_job) or (stored.shape != place.shape and not is_trained):
            raise _unfit(
                f"{name!r} is {stored.dtype} {list(stored.shape)} in the base, and {place.dtype} "
                f"{list(place.shape)} in the model",
                mend="build the model with the sizes of the base; a new head must be trained, and be in share",
            )
        return stored.shape == place.shape

    def _holds(self, name: str, place: Tensor) -> bool:
        stored = self._tensors[name]
        if stored.shape != place.shape or not place.numel():
            return False
        found, own = view_of(self._content, stored).flatten(), place.detach().flatten()
        # The first values settle it for nearly all tensors that differ.
        pieces = (slice(FIRST_VALUES), *(slice(at, at + PIECE_VALUES) for at in range(0, len(own), PIECE_VALUES)))
        return all(torch.equal(found[piece].to(own), own[piece]) for piece in pieces)

    @torch.no_grad()
    def _fill(
        self, state: Mapping[str, Tensor], sources: Mapping[str, str], filled: set[int], mappable: Collection[str]
    ) -> None:
        content = map_privately(self._descriptor) if mappable and self._descriptor is not None else self._content
        for own, name in sources.items():
            if own in mappable:
                state[own].data = view_of(content, self._tensors[name])
                filled.add(state[own].data_ptr())
            elif own in state and state[own].numel():
                values = view_of(self._content, self._tensors[name])
                is_rounded = values.is_floating_point() and not state[own].is_floating_point()
                state[own].copy_(values.round() if is_rounded else values)
        for own, place in state.items():  # peft's copy of a tied weight is not tied
            original = state.get(_COPY.sub(ORIGINAL, own), place)
            if place.data_ptr() not in filled and original.data_ptr() in filled:
                place.copy_(original)

    def _find_mappable(
        self, state: Mapping[str, Tensor], sources: Mapping[str, str], shared: Collection[int]
    ) -> set[str]:
        """Return the frozen parameters that can stay in the file, where they take no memory of the process.

        Those of a small file are copied, as released: some kernels round differently at another alignment.
        """
        if self._descriptor is None:
            return set()
        users = Counter(tensor.untyped_storage().data_ptr() for tensor in {id(t): t for t in state.values()}.values())
        return {
            own
            for own, name in sources.items()
            if isinstance(place := state.get(own), nn.Parameter)
            and place.is_cpu
            and place.is_contiguous()
            and place.dtype == TYPES[self._tensors[name].dtype]
            and self._tensors[name].start % place.element_size() == 0
            and place.data_ptr() not in shared
            and users[place.untyped_storage().data_ptr()] == 1
        }


def _trained_names(state: Mapping[str, Tensor], shared: Collection[int]) -> set[str]:
    """Return the names, without PEFT's additions, of what is trained; ``shared`` has addresses of tensors."""
    return {
        _without_peft(name) for name, tensor in state.items() if tensor.requires_grad and tensor.data_ptr() in shared
    }


def _outside_transformers(model: nn.Module, state: Mapping[str, Tensor]) -> dict[str, Tensor]:
    prefixes = _parts_of_transformers(model)
    return {name: tensor for name, tensor in state.items() if not name.startswith(prefixes)}


def _is_learned(tensor: Tensor) -> bool:
    """Whether the tensor holds learned values, which a new model would not have, unlike buffers and constants."""
    return isinstance(tensor, nn.Parameter) and tensor.dim() > 1 and bool(tensor.min() < tensor.max())


def _without_peft(name: str) -> str:
    """The name that a tensor had before peft wrapped the model and its layers."""
    return _WRAPPERS.sub("", name)


def _stored_names(stored: Collection[str], state: Collection[str]) -> Mapping[str, str]:
    """The file's name for each tensor of the model that it has."""

    def renamed(old: str, new: str, known: Collection[str]) -> dict[str, str]:
        found = {}
        for name in stored:
            own = new + name.removeprefix(old)
            for end, other in OLD_NAMES.items():
                if own not in known and own.endswith(end):
                    own = own.removesuffix(end) + other
            if own in known:
                found[own] = name
        return found

    def best(names: Mapping[str, str]) -> dict[str, str]:
        known = dict.fromkeys(names.values())
        parts = ["", *dict.fromkeys(name.partition(".")[0] + "." for name in known)]
        found = max((renamed(old, new, known) for old in ("", start) for new in parts), key=len)
        return {own: found[name] for own, name in names.items() if name in found}

    if not stored:
        return {}
    ((start, _),) = Counter(name.partition(".")[0] + "." for name in stored).most_common(1)
    # The first is for a file that was saved from such a model.
    ways = ({own: own for own in state}, {own: _without_peft(own) for own in state})
    return max(map(best, ways), key=len)


def _parts_of_transformers(model: nn.Module) -> tuple[str, ...]:
    """The starts of the names of tensors that ``from_pretrained`` may have read."""
    parts = model.named_modules(remove_duplicate=False)
    return tuple(name and f"{name}." for name, part in parts if hasattr(type(part), "from_pretrained"))


def _refuse_derived_adapters(model: nn.Module) -> None:
    """Refuse adapters whose first values peft has computed from weights that were still random."""
    for config in (adapter for part in model.modules() for adapter in vars(part).get("peft_config", {}).values()):
        start = getattr(config, "init_lora_weights", True)
        derived = [name for name in ("use_dora", "trainable_token_indices") if getattr(config, name, None)]
        if derived or start not in (True, False, "gaussian", "orthogonal"):
            raise _unfit(
                f"peft's {derived[0] if derived else start} starts from the model's weights, and they are still random",
                mend='name the model\'s directory as base, and build it with from_pretrained("base")',
            )


def _some(names: Collection[str]) -> str:
    shown = [*names][:SHOWN]
    return ", ".join(shown) + (f" and {len(names) - SHOWN} more" if len(names) > SHOWN else "")


def _unfit(what: str, why: str = "", mend: str = "") -> AttemptFailed:
    return AttemptFailed(what, why=why, mend=mend, summary=BASE_DIFFERS)
