"""Finds the files from which transformers loads the weights of a model's folder, and reads their headers.

A folder may hold others: shards of an earlier checkpoint, the same weights under other names, an adapter.

Source: transformers ``modeling_utils.py``, ``_get_resolved_checkpoint_files``.
"""

import json
from pathlib import Path
from typing import Final

from agent.foundation.errors import UsageError
from agent.logic.training.parameter_header import LENGTH_BYTES
from agent.logic.training.safetensors_header import HEAD_BYTES_MAX, TensorFile, parse_tensor_file

SINGLE: Final = "model.safetensors"
INDEX: Final = "model.safetensors.index.json"


def read_header(path: Path) -> TensorFile:
    """Read the header of a safetensors file, and none of its tensors.

    Raises:
        Malformed: as ``parse_tensor_file``, or the file is cut off.
        OSError: it cannot be read.
    """
    with path.open("rb") as file:
        length = file.read(LENGTH_BYTES)
        header = parse_tensor_file(length + file.read(min(int.from_bytes(length, "little"), HEAD_BYTES_MAX)))
    header.check_size(path.stat().st_size)
    return header


def weight_files(folder: Path) -> list[Path]:
    """Return the files; none if the folder has no weights as safetensors.

    Raises:
        UsageError: some are missing, or they are not the whole model.
    """
    if (folder / "adapter_config.json").is_file():
        raise UsageError(
            f"{folder} has an adapter (adapter_config.json)",
            why="the model would respond without it",
            mend="push a LoRA adapter with --base NAME; or merge it, in Python: "
            "peft.AutoPeftModel.from_pretrained(DIR).merge_and_unload().save_pretrained(NEW);"
            " then copy the tokenizer's files to NEW, and push that",
        )
    try:
        named = json.loads((folder / "config.json").read_bytes()).get("transformers_weights")
        file = folder / (named or (SINGLE if (folder / SINGLE).is_file() else INDEX))
        if not named and not file.is_file():
            return sorted(folder.glob("[!.]*.safetensors"))  # transformers would find none
        is_index = file.name.endswith(".index.json")
        names = {*json.loads(file.read_bytes())["weight_map"].values()} if is_index else {named or SINGLE}
        missing = [name for name in names if not (folder / name).is_file()]
    except (OSError, ValueError, LookupError, TypeError, AttributeError) as error:
        why = f"config.json or {INDEX} cannot be read: {error!r:.200}"
    else:
        if others := [name for name in names if "/" in name or not name.endswith(".safetensors")]:
            why = f"{min(others)!r:.200} is no safetensors file beside config.json"
        elif missing:
            why = f"it lacks {min(missing)!r:.200}"
        else:
            return [folder / name for name in sorted(names)]
    raise UsageError(f"the weights in {folder} are not complete", why=why, mend="download the model again")
