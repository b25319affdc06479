"""Builds a pipeline from the blobs of ``cli/torch_files.py``, and runs nothing that they hold.

The site does not rely on the push for that. It writes only files that Python cannot import, takes classes only from
transformers, reads the weights itself, and unpickles nothing.

Source: huggingface/transformers ``pipelines/__init__.py``; huggingface/safetensors ``README.md``.
"""

import json
import sys
from base64 import b64decode
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final, NoReturn

import torch
import transformers
from transformers.modeling_utils import str_to_torch_dtype
from transformers.pipelines import check_task

from agent.features.pipelines.logic.torch_tasks import SETTINGS_FILE, TORCH_TASKS
from agent.features.pipelines.workers.torch_pipelines.torch_pipeline import TorchPipeline
from agent.foundation.errors import UsageError
from agent.workers.runtime.exceptions import LoadRefused

HEADER_BYTES_MAX: Final = 100_000_000
"""Of a safetensors file, by its specification."""
_PARTS: Final = ("tokenizer", "image_processor", "video_processor", "feature_extractor", "processor")
_ONLY_FOR_TRAINING: Final = ("masked_spec_embed", "mask_token", "num_batches_tracked")


def prepare_process(threads: int) -> None:
    """Set PyTorch's threads, check embeddings, and forbid pickles: timm's ``checkpoint_path`` can name one."""
    torch.set_num_threads(threads)
    vars(torch.nn.functional)["embedding"] = partial(look_up_checked, torch.nn.functional.embedding)
    vars(torch)["load"] = _refuse_pickle
    sys.addaudithook(lambda event, _: event == "pickle.find_class" and _refuse_pickle())


def look_up_checked(embedding: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
    """Call PyTorch's ``embedding``, unless an index is beyond the table: on a GPU, that breaks the context.

    The length of a prompt does not tell, because an answer may end early, and many models have no table of positions.
    """
    given = dict(zip(("input", "weight"), arguments, strict=False)) | options
    indices = given["input"]
    rows = len(given["weight"])
    if not indices.is_meta and (indices >= rows).any():
        raise UsageError(
            "the input and its response are too long for the model, or have a token that it lacks",
            why=f"one of its tables has only {rows} entries",
            mend="send a shorter input, or lower max_new_tokens",
        )
    return embedding(*arguments, **options)


def _refuse_pickle(*_: object, **__: object) -> NoReturn:
    raise LoadRefused("the model's settings name a pickle, which is never loaded", mend="save it as safetensors")


def load_pipeline(manifest: bytes, weights: Sequence[int], folder: Path) -> TorchPipeline:
    """Load a model onto the CPU; ``weights``: open safetensors files; ``folder``: an empty one.

    Raises:
        LoadRefused: the files are not those of a complete model. transformers raises many other kinds.
    """
    stored = json.loads(manifest)
    if (task := stored["task"]) not in TORCH_TASKS:
        raise LoadRefused(f"this site does not have the task {task!r:.80}", mend="upgrade it")
    for name, content in stored["files"].items():
        if not SETTINGS_FILE.fullmatch(name):
            raise LoadRefused(f"the model has the file {name!r:.80}", why="only settings and tokenizers are taken")
        (folder / name).write_bytes(b64decode(content))
    about: Any = check_task(task)[1]
    kind = about["impl"]
    kind = getattr(transformers, kind.rpartition(".")[2]) if isinstance(kind, str) else kind
    parts: Any = {part: str(folder) for part in _PARTS if getattr(kind, f"_load_{part}") is not False}
    model = _load_model(about["pt"], weights, folder)
    model.name_or_path = str(folder)  # where pipelines look for further settings
    pipeline = transformers.pipeline(task, model, str(folder), device="cpu", trust_remote_code=False, **parts)
    return TorchPipeline(task, pipeline, stored["defaults"])


def _load_model(auto_classes: Sequence[Any], weights: Sequence[int], folder: Path) -> Any:
    config = transformers.AutoConfig.from_pretrained(folder, trust_remote_code=False)
    options = {}
    if (folder / "generation_config.json").is_file():
        options["generation_config"] = transformers.GenerationConfig.from_pretrained(folder)
    model, report = _model_class(auto_classes, config).from_pretrained(
        None,
        config=config,
        state_dict={name: tensor for descriptor in weights for name, tensor in _tensors(descriptor)},
        attn_implementation=None,  # config.json could name a kernel to import
        output_loading_info=True,
        **options,
    )
    missing = {name for name in report["missing_keys"] if not name.endswith(_ONLY_FOR_TRAINING)}
    if missing and all(name.startswith("pooler.") for name in missing):  # as in a classifier that gives features
        model.pooler = None
    elif missing:
        raise LoadRefused(
            f"the model has no weights for {min(missing)}",
            why="transformers would respond with random ones",
            mend="name the task that it was trained for with --task",
        )
    return model


def _model_class(auto_classes: Sequence[Any], config: Any) -> Any:
    """Return the task's class for this kind of model, or else the class that the model names."""
    named = [getattr(transformers, name, None) for name in config.architectures or ()]
    fitting: list[Any] = []
    for auto_class in auto_classes:
        found = auto_class._model_mapping.get(type(config), ())  # noqa: SLF001 - the class itself wants files
        fitting += found if isinstance(found, tuple | list) else [found]
    for kind in (*(kind for kind in fitting if kind in named), *fitting, *named):
        if isinstance(kind, type) and issubclass(kind, transformers.PreTrainedModel):
            return kind
    raise ValueError(f"it has no class for this task and the model type {config.model_type}")


def _tensors(descriptor: int) -> Iterator[tuple[str, torch.Tensor]]:
    """Read a safetensors file. Its own library takes a path, which the sandbox hides, or needs the memory twice."""
    with open(descriptor, "rb", closefd=False) as file:
        file.seek(0)
        if (length := int.from_bytes(file.read(8), "little")) > HEADER_BYTES_MAX:
            raise LoadRefused("the model's weights are not safetensors")
        header = json.loads(file.read(length))
        header.pop("__metadata__", None)
        for name, entry in header.items():
            tensor = torch.empty(entry["shape"], dtype=str_to_torch_dtype[entry["dtype"]])
            start, end = entry["data_offsets"]
            file.seek(8 + length + start)
            if not file.readinto(tensor.view(-1).view(torch.uint8).numpy().data) == end - start == tensor.nbytes:
                raise LoadRefused(f"the weights {name!r:.80} are cut off or damaged")
            yield name, tensor
