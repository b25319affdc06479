"""Chooses, checks and opens the files of a Hugging Face folder that an engine gets. Python code is never among them."""

import io
import tempfile
from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from agent.cli.models.folder_files import read_json
from agent.cli.models.hugging_face.file_sizes import check_size
from agent.cli.models.hugging_face.model_downloads import Fetch
from agent.cli.models.hugging_face.needed_files import SETTINGS, files_within
from agent.cli.models.model_files import ModelFile, is_foreign_link, opened_file
from agent.cli.shared.output import clean
from agent.cli.shared.text_files import unreadable
from agent.drivers.model_files.non_onnx_file_detection import wrong_file_type
from agent.drivers.model_files.safetensors_files import INDEX, SINGLE
from agent.features.model_servers.drivers.model_archive import (
    ADAPTER_CONFIG,
    FILE_NAME,
    MEMBERS_MAX,
    Description,
    write_archive,
)
from agent.foundation.errors import DiskFull, UsageError
from agent.wire.limits import BLOB_BYTES_MAX, MODEL_FILES_MAX

CONFIG: Final = "config.json"
TOKENIZERS: Final = ("tokenizer.json", "*.model", "vocab.json", "vocab.txt", "*.tiktoken")
MISTRAL_TOKENIZER: Final = "tekken.json"
"""It travels only in place of the others: beside them, vLLM would prefer it and ignore the chat template."""
PICKLES: Final = ("pytorch_model*.bin", "*.pt", "*.pth", "*.ckpt")
SAVE_AGAIN: Final = "load it with transformers, and save it with save_pretrained()"


def list_folder(folder: Path) -> dict[str, int]:
    """Return the files in a folder and directly below it, with 0 for their sizes, which are checked on opening."""
    try:
        paths = [*folder.iterdir(), *folder.glob("[!.]*/*")]
    except OSError as error:
        raise unreadable(folder, error) from None
    return {path.relative_to(folder).as_posix(): 0 for path in paths if not path.is_dir()}


def choose_files(sizes: Mapping[str, int], root: Path, fetch: Fetch, folder: Path) -> tuple[list[Path], list[Path]]:
    """Return the small files and the weights of the model in ``root``. Only the small ones are fetched.

    ``sizes``: of all files below ``folder``, by their names. ``fetch`` makes some of them readable.

    Raises:
        UsageError: an engine could not load these files.
    """
    names = [name for name in sizes if not name.rpartition("/")[2].startswith(".")]

    def find(place: Path, *patterns: str) -> list[str]:
        return files_within(names, folder, place, *patterns)

    if find(root, ADAPTER_CONFIG):
        raise UsageError(f"{root} has an adapter ({ADAPTER_CONFIG})", mend="push it with --base NAME, not --engine")
    if not find(root, CONFIG):
        is_gguf = any(name.endswith(".gguf") for name in names)
        mend = (
            "push a GGUF file with --engine llama-server" if is_gguf else "name a model in the format of transformers"
        )
        raise UsageError(f"{root} is no Hugging Face model", why=f"it has no {CONFIG}", mend=mend)
    if not (tokenizer := find(root, *TOKENIZERS) or find(root, MISTRAL_TOKENIZER)):
        raise UsageError(f"{root} has no tokenizer", mend="save the model's tokenizer there with save_pretrained()")
    small = [*tokenizer, *find(root, *SETTINGS), *find(root / "additional_chat_templates", "*.jinja")]
    if find(root, SINGLE):  # engines would believe an index that an earlier checkpoint has left
        small = [name for name in small if name not in find(root, INDEX)]
    small = [name for name in small if _is_data(folder / name, root)]
    fetch(small)

    weights = find(root, SINGLE) or _find_shards(sizes, root, folder)
    for module in _list_modules(root):
        small += (name for name in find(module, *SETTINGS) if _is_data(folder / name, root))
        weights += find(module, SINGLE)
    _check_limits(root, {folder / name: sizes[name] for name in weights}, len({*small}))
    fetch(small)
    return sorted({folder / name for name in small}), [folder / name for name in weights]


def fetch_for_engine(sizes: Mapping[str, int], wanted: str, fetch: Fetch, folder: Path) -> Path:
    """Download one set of weights with the settings and the tokenizer; see ``ChooseFiles``."""
    _, weights = choose_files(sizes, folder / wanted, fetch, folder)
    fetch(path.relative_to(folder).as_posix() for path in weights)
    return folder / wanted


def open_checked(path: Path, stack: ExitStack) -> ModelFile:
    """Open a file of a folder; raises ``UsageError`` for a foreign link, a Git LFS pointer or damaged JSON."""
    if is_foreign_link(path):
        raise UsageError(
            f"{path} is a symbolic link",
            why="outside Hugging Face's cache no link is followed, so that a model cannot make this command upload"
            " another file",
            mend=f"cp -rL {path.parent} COPY copies the directory without links; push COPY",
        )
    file = opened_file(path, stack)
    if (mistaken := wrong_file_type(file.content)) is not None and "Git LFS" in mistaken.kind:
        raise UsageError(f"{path} cannot be read", why=f"it is {mistaken.kind}", mend=mistaken.mend)
    if path.suffix == ".json":
        read_json(path, list if path.name == "modules.json" else dict)
    return file


def pack_archive(
    description: Description,
    root: Path,
    paths: Iterable[Path],
    stack: ExitStack,
    replaced: Mapping[str, bytes] | None = None,
) -> ModelFile:
    """Return the archive with these files of the folder ``root``, which exists until the stack is closed."""
    members = {path.relative_to(root).as_posix(): open_checked(path, stack).content for path in paths}
    members |= {name: io.BytesIO(content) for name, content in (replaced or {}).items()}
    try:
        archive = stack.enter_context(tempfile.TemporaryFile())  # noqa: SIM115 - the stack closes it
        write_archive(archive, description, members)
        archive.flush()
    except OSError as error:
        mend = "free some space, or set TMPDIR to a folder on another disk"
        raise DiskFull(f"the files of {root} cannot be packed", why=str(error), mend=mend) from None
    return ModelFile(f"the archive of {root}", archive, archive.tell())


def _is_data(path: Path, root: Path) -> bool:
    return bool(FILE_NAME.fullmatch(path.relative_to(root).as_posix()))


def _find_shards(sizes: Mapping[str, int], root: Path, folder: Path) -> list[str]:
    """Return the files that the index names. Mistral's repositories have all weights once more in another file."""
    named = read_json(root / INDEX).get("weight_map")
    shards: Sequence[str] = sorted({*map(str, named.values())}) if isinstance(named, dict) else ()
    if not shards:
        why = f"it has neither {SINGLE} nor a list of shards in {INDEX}"
        if pickles := files_within(sizes, folder, root, *PICKLES):
            why = f"{clean(min(pickles))} is a pickle, which can run code when it is loaded"
        raise UsageError(f"{root} has no weights that an engine may load", why=why, mend=SAVE_AGAIN)
    names = [(root.relative_to(folder) / shard).as_posix() for shard in shards]
    for shard, name in zip(shards, names, strict=True):
        if "/" in shard or not shard.endswith(".safetensors") or not FILE_NAME.fullmatch(shard):
            why = f"{INDEX} names {shard!r:.200}, which is no plain name of a safetensors file"
            raise UsageError(f"the weights in {root} cannot be used", why=why, mend=SAVE_AGAIN)
        if name not in sizes:
            why = f"it lacks {shard}, one of its {len(shards)} shards"
            raise UsageError(f"the weights in {root} are not complete", why=why, mend="download the model again")
    return names


def _list_modules(root: Path) -> list[Path]:
    """Return the folders with the further steps of a model of sentence-transformers, such as its pooling."""
    entries = read_json(root / "modules.json", list)
    paths = {str(entry.get("path") or "") for entry in entries if isinstance(entry, dict)} - {"", "."}
    for path in paths:
        if not FILE_NAME.fullmatch(f"{path}/{CONFIG}"):
            why = f"its modules.json names the folder {path!r:.200}"
            raise UsageError(f"{root} cannot be left to an engine", why=why, mend="save it with sentence-transformers")
    return [root / path for path in sorted(paths)]


def _check_limits(root: Path, weights: Mapping[Path, int], small_files: int) -> None:
    if len(weights) >= MODEL_FILES_MAX:
        why = f"it has {len(weights)}, and a model may have {MODEL_FILES_MAX - 1}"
        raise UsageError(f"{root} has too many shards", why=why, mend=f"{SAVE_AGAIN} and a larger max_shard_size")
    if small_files >= MEMBERS_MAX:
        why = f"it has {small_files}, and a model may have {MEMBERS_MAX - 1}"
        raise UsageError(f"{root} has too many files with settings", why=why, mend="remove those of other programs")
    for path, length in weights.items():
        check_size(path, length, BLOB_BYTES_MAX, f"{SAVE_AGAIN} and a smaller max_shard_size")
