"""Saves the tokenizer that transformers builds from a folder.

That is often not the one in ``tokenizer.json``. A class such as ``LlamaTokenizer`` or ``BertTokenizer`` takes only the
vocabulary from there, and builds the other steps by ``tokenizer_config.json``, which may also add tokens.
"""

import re
import sys
from pathlib import Path
from typing import Any

from tokenizers import Tokenizer


def export(folder: Path, target: Path) -> None:
    """Write ``tokenizer.json``, ``tokenizer_config.json`` and the chat templates.

    Raises:
        ValueError: the tokenizer needs code, from the folder or of transformers.
    """
    from transformers import AutoTokenizer  # noqa: PLC0415 - after ``run`` has hidden PyTorch

    found: Any = AutoTokenizer.from_pretrained(folder, local_files_only=True, trust_remote_code=False)
    if not isinstance(getattr(found, "backend_tokenizer", None), Tokenizer):
        raise ValueError(f"{type(found).__name__} is written in Python")  # noqa: TRY004 - the folder is wrong
    if not any((folder / name).is_file() for name in {"tokenizer.json", *found.vocab_files_names.values()}):
        raise ValueError("the vocabulary is missing")  # transformers would go on with an empty one
    found.save_pretrained(target)
    if "token_type_ids" not in found.model_input_names:
        # The model gets no types, so the second text of a pair has the type of the first.
        file = target / "tokenizer.json"
        file.write_bytes(re.sub(rb'(?<=\s"type_id": )\d+', b"0", file.read_bytes()))


def run(folder: str, target: str) -> None:
    """Export, for ``confined_converter``."""
    sys.modules.setdefault("torch", None)  # type: ignore[arg-type] # its import would take seconds
    export(Path(folder), Path(target))
