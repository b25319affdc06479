"""What the argument FILE of ``atoll serve`` and ``atoll model push`` means, and the name that follows from it.

It imports little, because ``atoll serve`` uses it before the site starts.
"""

import os
import re
import shlex
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Final
from urllib.parse import unquote

from agent.cli.shared.help_text import find_similar
from agent.cli.shared.output import clean
from agent.foundation.errors import UsageError

NAME_CHARS_MAX: Final = 64
NEIGHBOURS_MAX: Final = 10_000
"""Files of a folder that are compared with a mistyped name."""
OLLAMA_URL: Final = "http://127.0.0.1:11434/v1"
"""Where Ollama listens by default. It only appears in advice."""
_REPOSITORY: Final = r"\w[\w.-]*/\w[\w.-]*"
_PAGE: Final = re.compile(
    r"(?:hf:)?(?:https?:/+)?(?:www\.)?(?:huggingface\.co|hf\.co)/(?!datasets/|spaces/)"  # a Path has only one slash
    rf"(?P<repository>{_REPOSITORY})(?::(?P<tag>[\w.-]+))?"
    r"(?:/(?:tree|blob|resolve)/(?P<revision>[^/?#]+)(?P<file>/[^?#]+)?)?/?(?:[?#].*)?"
)
_WITHOUT_PREFIX: Final = re.compile(
    rf"{_REPOSITORY}(?<!\.onnx)(?<!\.gguf)(?<!\.zip)(?<!\.py)(?<!\.json)(?:/[\w.-]+\.gguf|:[\w.-]+)?"
)
_LIBRARY_NAME: Final = re.compile(r"[a-z][a-z0-9-]*(?:\.\d[\w-]*)*(?::[\w.-]+)?")
"""As in Ollama's library: ``llama3``, ``qwen2.5-coder:7b``. A file's extension begins with a letter."""
_PLAIN_NAME: Final = re.compile(r"[A-Za-z0-9._ ()\[\]:,-]*[A-Za-z0-9][._ ()\[\]:,-]*")
"""Its characters either stay in a model's name, or only separate words."""


def resolve_source(file: Path) -> Path:
    """Return the model to push: an existing file or folder, or ``hf:OWNER/NAME``, also for the URL of its page.

    Raises:
        UsageError: there is no such file. The error says what may have been meant.
    """
    if not _is_missing(file):
        return file
    if reference := find_hub_reference(file):
        return Path(reference)
    raise UsageError(f"{clean(file)} cannot be read", why="No such file or directory", mend=_advise(file))


def find_hub_reference(file: Path) -> str:
    """Return the argument as ``hf:OWNER/NAME[:TAG][@REVISION][/FILE]``; empty unless it clearly names such a model."""
    if not _is_missing(file):
        return ""
    text = file.as_posix()
    if page := _PAGE.fullmatch(text):
        revision = "" if page["revision"] in (None, "main") else f"@{unquote(page['revision'])}"
        tag = f":{page['tag']}" if page["tag"] and not page["file"] else ""
        return f"hf:{page['repository']}{tag}{revision}{unquote(page['file'] or '')}"
    return text if text.startswith("hf:") else ""


def lacks_hub_prefix(file: Path) -> bool:
    """Whether it looks like ``OWNER/NAME``. That may also be a mistyped path, so nothing is downloaded for it."""
    return bool(_WITHOUT_PREFIX.fullmatch(file.as_posix())) and _is_missing(Path(file.parts[0]))


def is_library_name(file: Path) -> bool:
    """Whether it is no file, and looks like the name of a model in Ollama."""
    return (
        bool(_LIBRARY_NAME.fullmatch(file.as_posix())) and not file.as_posix().startswith("hf:") and _is_missing(file)
    )


def advise_on_library_name(name: str) -> str:
    """Return the ways to serve a model of which the user only has a short name, one on each line."""
    return (
        "`atoll serve hf:OWNER/NAME` serves a model from Hugging Face, such as hf:HuggingFaceTB/SmolLM2-135M-Instruct\n"
        f"`atoll serve {shlex.quote(name)} --upstream {OLLAMA_URL}` serves one that Ollama runs on this machine"
    )


def default_name(model: Path, *, is_upstream: bool = False) -> str:
    """Return a model's name after its file, its folder, its repository at Hugging Face, or its name at a server."""
    return _hyphenate(_source_name(model, is_upstream=is_upstream))[:NAME_CHARS_MAX] or "model"


def faithful_name(model: Path, *, is_upstream: bool = False) -> str:
    """Return ``default_name`` for a push, which replaces the model of that name.

    Raises:
        UsageError: a part of the source's name would be lost, so that different files could get the same name.
    """
    source = _source_name(model, is_upstream=is_upstream)
    if not _PLAIN_NAME.fullmatch(source) or len(_hyphenate(source)) > NAME_CHARS_MAX:
        raise UsageError(
            f"the model cannot be named after {clean(model)}",
            why=f"a name has at most {NAME_CHARS_MAX} ASCII letters, digits, dots, hyphens and underscores",
            mend="give it a name with --name NAME",
        )
    return _hyphenate(source)


def _source_name(model: Path, *, is_upstream: bool) -> str:
    if is_upstream:
        return model.name
    if reference := find_hub_reference(model):
        name = reference.removeprefix("hf:").strip("/").partition("/")[2]
        return re.split("[/@:]", name)[0]
    return model.resolve().name if model.is_dir() else model.stem


def _hyphenate(name: str) -> str:
    return re.sub(r"[^A-Za-z0-9._-]+", "-", name).strip("._-")


def _is_missing(path: Path) -> bool:
    """A file that this user may not look for is not missing; reading it gives the better error."""
    try:
        path.lstat()
    except FileNotFoundError:
        return True
    except OSError:
        return path.as_posix().startswith("hf:")
    return False


def _advise(file: Path) -> str:
    if neighbour := _find_neighbour(file):
        return f"did you mean {clean(shlex.quote(str(neighbour)))}?"
    if lacks_hub_prefix(file):
        return f"to download it from Hugging Face, write hf:{file.as_posix()}"
    if re.match(r"\w+:/", file.as_posix()):
        return "only models at Hugging Face are downloaded (hf:OWNER/NAME); download this one, and name its file"
    if is_library_name(file):
        return advise_on_library_name(file.as_posix())
    return "check that the file exists; a model at Hugging Face is written hf:OWNER/NAME"


def _find_neighbour(file: Path) -> Path | None:
    """Return the file in the same folder whose name was mistyped, or written without its extension."""
    with suppress(OSError), os.scandir(file.parent) as entries:
        names = {entry.name.lower(): entry.name for entry in islice(entries, NEIGHBOURS_MAX)}
        return next((file.parent / names[name] for name in sorted(find_similar(file.name.lower(), names))), None)
    return None
