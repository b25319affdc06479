"""Lets a job with ``publish_base`` publish its LoRA adapter. Nothing is merged, so any architecture works."""

import json
import tempfile
from collections.abc import Mapping
from io import BytesIO
from pathlib import Path
from typing import Any, BinaryIO, Final, NoReturn

import torch
from safetensors.torch import load_file, save_file
from torch import Tensor

from agent.features.model_servers.drivers.model_archive import (
    ADAPTER_CONFIG,
    ADAPTER_WEIGHTS,
    Description,
    unpack_archive,
    write_archive,
)
from agent.features.model_servers.logic.lora_checks import check_adapter
from agent.foundation.errors import UsageError
from agent.logic.training.code_report_filter import NOT_PUBLISHED
from agent.logic.training.trainer_messages import AdapterOutline, AttemptFailed, CheckReply
from agent.workers.training.hugging_face.fine_tuned import FineTuned, explained, published_kind
from agent.workers.training.hugging_face.publishing import Evaluate, FineTunedPublisher

SCALING_KEYS: Final = ("r", "lora_alpha", "use_rslora", "rank_pattern", "alpha_pattern")
"""The settings that decide how strongly the matrices are applied."""
ROUNDING: Final = 2**-7
"""That of bfloat16, in which a site may keep the adapter."""
CHAT: Final = (
    {"role": "system", "content": "Be brief."},
    {"role": "user", "content": "Hello"},
    {"role": "assistant", "content": "Hi"},
    {"role": "user", "content": "Goodbye"},
)
_MERGE_INSTEAD: Final = "train a plain LoRA adapter; or leave out publish_base, to publish the merged model"
_CHANGE_BASE: Final = "save that tokenizer into the base's directory and publish that model; or leave out publish_base"


class AdapterPublisher(FineTunedPublisher):
    """Writes the archive that ``atoll model push --base`` makes of peft's files."""

    def check_model(self, model: FineTuned, kind: str, *, tries_tokenizer: bool) -> AdapterOutline:  # noqa: ARG002 - it has one kind
        """See ``FineTunedPublisher``."""
        if published_kind(model.model) != "language":
            name = type(model.inner or model.model).__name__
            _refuse(f"its model is a {name}, and no causal language model of transformers", "leave out publish_base")
        if model.model is model.inner:
            _refuse("its model is not made with peft's get_peft_model", _MERGE_INSTEAD)
        wrapper: Any = model.model
        if len(wrapper.peft_config) > 1:
            _refuse(f"its model has {len(wrapper.peft_config)} adapters", "keep one")
        config = _read_config(model)
        try:
            modules = check_adapter(config, {name: tuple(tensor.shape) for name, tensor in _weights(model).items()})
        except UsageError as error:
            _refuse(f"{error.what}: {error.why}" if error.why else error.what, _MERGE_INSTEAD)
        if others := [name for name in model.list_shared() if ".lora_" not in name]:
            _refuse(f"share has {others[0]}, which is no part of the adapter", 'write share = ["*lora_*"]')
        _check_tokenizer(model)
        return AdapterOutline(json.dumps(config), tuple(modules))

    def write(self, model: FineTuned, file: Path, notes: Mapping[str, str]) -> None:  # noqa: ARG002 - only graphs have notes
        """See ``FineTunedPublisher``."""
        tensors = _weights(model)
        if diverged := [name for name, tensor in tensors.items() if not tensor.isfinite().all()]:
            _refuse(f"its tensor {diverged[0]} has NaN or infinite weights", "train with a lower learning rate")
        with explained(NOT_PUBLISHED), tempfile.TemporaryDirectory(dir=file.parent) as scratch:
            path = Path(scratch, ADAPTER_WEIGHTS)
            save_file(tensors, path, metadata={"format": "pt"})
            config = BytesIO(json.dumps(_read_config(model), indent=2, sort_keys=True).encode())
            with path.open("rb") as weights, file.open("wb") as out:
                files: dict[str, BinaryIO] = {ADAPTER_CONFIG: config, ADAPTER_WEIGHTS: weights}
                write_archive(out, Description(base=model.publish_base), files)

    def check_file(self, model: FineTuned, file: int, evaluate: Evaluate) -> CheckReply:  # noqa: ARG002 - equal weights need no run
        """Compare the file with the adapter that this site has evaluated. Sites may have different versions of peft."""
        own_config, own_weights = _read_config(model), _weights(model)
        with tempfile.TemporaryDirectory() as scratch:
            description = unpack_archive(file, Path(scratch))
            config = json.loads(Path(scratch, ADAPTER_CONFIG).read_bytes())
            weights = load_file(Path(scratch, ADAPTER_WEIGHTS))
            return CheckReply(
                description.base == model.publish_base
                and all(config.get(key) == own_config.get(key) for key in SCALING_KEYS)
                and weights.keys() == own_weights.keys()
                and all(_is_close(weights[name], tensor) for name, tensor in own_weights.items())
            )


def _read_config(model: FineTuned) -> dict[str, Any]:
    """Return ``adapter_config.json`` as peft writes it, but with its sets in order."""
    wrapper: Any = model.model
    config = wrapper.active_peft_config.to_dict() | {"inference_mode": True}
    plain: dict[str, Any] = json.loads(json.dumps(config, default=sorted))
    return plain


def _weights(model: FineTuned) -> dict[str, Tensor]:
    from peft import get_peft_model_state_dict  # noqa: PLC0415 - the job brings it

    wrapper: Any = model.model
    # By default, peft would ask the Hub whether the embeddings have been resized.
    found = get_peft_model_state_dict(wrapper, adapter_name=wrapper.active_adapter, save_embedding_layers=False)
    return {name: tensor.detach().cpu().contiguous() for name, tensor in found.items()}


def _is_close(found: Tensor, wanted: Tensor) -> bool:
    return found.shape == wanted.shape and torch.allclose(found.float(), wanted.float(), rtol=ROUNDING, atol=1e-7)


def _check_tokenizer(model: FineTuned) -> None:
    """Engines give an adapter the tokenizer and the chat template of its base."""
    own, of_base = model.tokenizer(), model.load_base_tokenizer()
    if own is None or of_base is None:
        return
    if own.get_vocab() != of_base.get_vocab():
        _refuse("its tokenizer has other tokens than that of its base, with which it is served", _CHANGE_BASE)
    # A template may differ only by its ``generation`` tags, which mark the answers for training.
    if own.chat_template != of_base.chat_template and _render_prompts(own) != _render_prompts(of_base):
        _refuse("its chat template gives other prompts than that of its base, with which it is served", _CHANGE_BASE)


def _render_prompts(tokenizer: Any) -> list[str | None]:
    """Return the prompts for a few chats; None for each that the template refuses."""
    from jinja2 import TemplateError  # noqa: PLC0415 - transformers brings it for chats

    prompts: list[str | None] = []
    for chat in (CHAT, CHAT[:2], CHAT[1:], CHAT[1:2]) if tokenizer.chat_template else ():
        try:
            prompts.append(tokenizer.apply_chat_template([*chat], tokenize=False, add_generation_prompt=True))
        except TemplateError:
            prompts.append(None)
    return prompts


def _refuse(why: str, mend: str) -> NoReturn:
    raise AttemptFailed("the job cannot publish its adapter", why=why, mend=mend, summary=NOT_PUBLISHED)
