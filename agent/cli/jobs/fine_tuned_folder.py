"""Unpacks the folder for transformers that is part of a job's result."""

import re
import shutil
import tarfile
import tempfile
from pathlib import Path

from agent.cli.shared.result_folder import FINE_TUNED
from agent.cli.shared.tar_entries import CheckedEntry
from agent.foundation.errors import Malformed

NO_ROOM_TO_MERGE = (
    "there is too little memory or disk space for it in float32; load the base, and"
    f" {FINE_TUNED}/adapter with PeftModel.from_pretrained"
)
FILES_MAX = 100
_FILE = re.compile(r"(\w+/)?\w[\w.-]*\.(json|safetensors|jinja|txt|model)", re.ASCII)
"""The names that the archive may contain. The job's code can write it, so code, pickles and links are refused."""


def has_only_adapter(folder: Path) -> bool:
    """Whether an unpacked folder lacks the merged model."""
    return (folder / "adapter").is_dir() and not (folder / "config.json").exists()


def unpack_folder(archive: Path, target: Path) -> None:
    """Replace ``target`` completely or not at all: files of an earlier result would change the model.

    Raises:
        Malformed: the archive is damaged, or has a file that does not belong there.
        OSError: the folder cannot be written.
    """
    with tempfile.TemporaryDirectory(prefix=f".{target.name}-", dir=target.parent) as scratch:
        made = Path(scratch, "new")
        made.mkdir()
        try:
            with tarfile.open(archive, "r:", tarinfo=CheckedEntry) as files:
                for count, entry in enumerate(files):
                    is_plain = entry.isfile() and _FILE.fullmatch(entry.name)
                    if count == FILES_MAX or not is_plain:
                        raise Malformed(f"the job's code has put {entry.name!r:.80} into its result")
                    (made / entry.name).parent.mkdir(exist_ok=True)
                    content = files.extractfile(entry)
                    assert content is not None, "it is a file"
                    with (made / entry.name).open("wb") as out:
                        shutil.copyfileobj(content, out)
        except tarfile.TarError as error:
            raise Malformed("the directory of the job's model is damaged", why=str(error)) from None
        if target.exists():
            target.rename(Path(scratch, "old"))
        made.rename(target)
