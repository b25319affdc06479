"""Downloads ``hf:OWNER/NAME[@REVISION][/FILE]`` with Hugging Face's client.

That client provides the cache, the token and the progress bars.
"""

import contextlib
import os
import re
import shutil
import tempfile
import threading
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

from agent.cli.models.hugging_face.file_sizes import SizeCheck
from agent.cli.models.hugging_face.model_downloads import GgufDownload
from agent.cli.models.hugging_face.needed_files import fetch_base, fetch_needed, fetch_settings, find_tagged, split_tag
from agent.cli.shared.output import clean, size
from agent.drivers.system.feature_registry import load_part
from agent.foundation.errors import AtollError, DiskFull, NotFound, UsageError

FORM: Final = "hf:OWNER/NAME[@REVISION][/FILE]"
TIMEOUT_S: Final = 60.0
"""Time limit for fetching the list of files."""
REASON_CHARS_MAX: Final = 300
_PUSH: Final = SizeCheck()
_REFERENCE: Final = re.compile(r"hf:/*(\w[\w.-]*/\w[\w.-]*)(?:@(refs/(?:pr|convert)/[^/]+|[^/]+))?(?:/(.+))?")


@dataclass(frozen=True, slots=True)
class Download:
    """A model on this machine's disk."""

    path: Path
    source: str
    """Its name with the commit, which always gives the same files."""
    projector: Path | None = None
    """Of a GGUF model that reads pictures."""


class _Telemetry:
    """That of Hugging Face's client. It reads the environment only at its import, which a notebook may have done."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._downloads = 0
        self._was_off = False

    @contextlib.contextmanager
    def switched_off(self, constants: Any) -> Iterator[None]:
        """Keep it off until the last download of any thread has ended, unless the user has decided on it."""
        with self._lock:
            if not self._downloads:
                self._was_off = constants.HF_HUB_DISABLE_TELEMETRY
                constants.HF_HUB_DISABLE_TELEMETRY |= "HF_HUB_DISABLE_TELEMETRY" not in os.environ
            self._downloads += 1
        try:
            yield
        finally:
            with self._lock:
                self._downloads -= 1
                if not self._downloads:
                    constants.HF_HUB_DISABLE_TELEMETRY = self._was_off


_TELEMETRY: Final = _Telemetry()


def is_on_hub(path: Path) -> bool:
    """Whether an argument names a model at Hugging Face."""
    return str(path).startswith("hf:") and not os.path.lexists(path)


@contextlib.contextmanager
def downloaded(reference: str, use: SizeCheck = _PUSH, *, wants_projector: bool = False) -> Iterator[Download]:
    """Download the files that a push needs, or a training job, as ``use`` says, unless the client's cache has them.

    The folder holds only these, since others that the cache happens to have would change what is pushed.

    Raises:
        UsageError: the name is wrong, or the repository has no model that can be pushed, or it is too large.
        AtollError: the download has failed.
    """
    reference, tag = split_tag(reference)
    if (parts := _REFERENCE.fullmatch(reference)) is None:
        raise UsageError(f"{clean(reference)} is not of the form {FORM}", mend="such as hf:google/vit-base-patch16-224")
    repository, revision, wanted = parts[1], parts[2], parts[3] or ""
    if find_spec("huggingface_hub") is None:  # as in the demo's environment
        raise UsageError("hf: needs the package huggingface-hub", mend="run `make install` in the checkout")
    import huggingface_hub as hub  # noqa: PLC0415 - it takes half a second
    from huggingface_hub import constants  # noqa: PLC0415

    from agent.cli.models.hugging_face.resumable_download import download  # noqa: PLC0415

    with contextlib.ExitStack() as stack:
        stack.enter_context(_TELEMETRY.switched_off(constants))
        with _explained(reference):
            client = hub.HfApi()
            about = client.model_info(repository, revision=revision, timeout=TIMEOUT_S, files_metadata=True)
            cache = Path(constants.HF_HUB_CACHE)
            cache.mkdir(parents=True, exist_ok=True)
            # On the disk of the cache, so that hard links can replace copies.
            made = stack.enter_context(tempfile.TemporaryDirectory(prefix=".atoll-", dir=cache))
        folder = Path(made, repository.partition("/")[2])
        folder.mkdir()
        projector_for = load_part(GgufDownload)().find_projector

        def fetch(files: Iterable[str]) -> None:
            missing = sorted({name for name in files if not (folder / name).exists()})
            has_projector = wants_projector and any(projector_for(name, names) for name in missing)
            use.check({folder / name: names[name] for name in missing}, folder / wanted, has_projector=has_projector)
            _require_space(cache, repository, sum(names[name] for name in missing))
            for name in missing:
                with _explained(reference):
                    cached = download(client, repository, about.sha, listed[name])
                    _link(cached.resolve(), folder / name)

        listed = {file.rfilename: file for file in about.siblings or ()}
        names = {name: file.size or 0 for name, file in listed.items() if _stays_inside(name)}
        try:
            wanted = find_tagged(names, tag, folder) if tag else wanted
            choose = use.choose or (fetch_base if use.is_base or use.needs_folder else fetch_needed)
            path = (choose if use.needs_weights else fetch_settings)(names, wanted, fetch, folder)
            source = f"hf:{repository}@{about.sha}" + (f"/{wanted}" if wanted else "")
            if wants_projector and (name := projector_for(path.relative_to(folder).as_posix(), names)):
                fetch([name])
                yield Download(path, source, folder / name)
            else:
                yield Download(path, source)
        except UsageError as error:  # the folder means nothing to the user
            shown = f"hf:{repository}" + (f"@{revision}" if revision else "")
            what, why, mend = (text.replace(str(folder), shown) for text in (error.what, error.why, error.mend))
            renamed = type(error)(what, why=why, mend=mend)
            vars(renamed).update(vars(error) | vars(renamed))  # such as the extra that is missing
            raise renamed from None


def _require_space(cache: Path, repository: str, needed_bytes: int) -> None:
    """Raise ``DiskFull`` if the files cannot fit; Hugging Face's client only warns, and fails hours later."""
    free_bytes = shutil.disk_usage(cache).free
    # What the cache has of the repository, also of an interrupted download, may be all or part of these files.
    kept = (cache / f"models--{repository.replace('/', '--')}" / "blobs").glob("*")
    if needed_bytes > free_bytes and needed_bytes > free_bytes + sum(file.stat().st_size for file in kept):
        raise DiskFull(
            f"hf:{clean(repository)} does not fit on the disk of {cache}",
            why=f"its files have {size(needed_bytes)}, and {size(free_bytes)} are free",
            mend="free some space, or set HF_HUB_CACHE to a folder on another disk",
        )


def _stays_inside(name: str) -> bool:
    """Whether the name of a repository's file leads to a place below the folder, also on Windows."""
    return not ({"", ".."} & {*name.split("/"), *Path(name).parts} or Path(name).anchor)


def _link(source: Path, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    try:
        os.link(source, target)
    except OSError:  # the file system has no hard links
        shutil.copyfile(source, target)


@contextlib.contextmanager
def _explained(reference: str) -> Iterator[None]:
    """Turn the client's errors into ours."""
    try:
        yield
    except Exception as error:  # noqa: BLE001 - those of its HTTP library share no base with its own
        response: Any = getattr(error, "response", None)
        status, kind = getattr(response, "status_code", 0), type(error).__name__
        if kind == "RevisionNotFoundError":
            raise NotFound(f"there is no {reference}", why="the model has no such branch, tag or commit") from None
        if status in (401, 403, 404):
            raise NotFound(
                f"Hugging Face does not give out {reference}",
                why="it is gated"
                if kind == "GatedRepoError"
                else f"it does not exist, or is private (status {status})",
                mend="check the name; for a gated or private model, get access on its page and set HF_TOKEN",
            ) from None
        raise AtollError(
            f"{reference} cannot be downloaded",
            why=clean(f"{kind}: {' '.join(str(error).split()):.{REASON_CHARS_MAX}}"),
            mend="try again, which resumes the download; or download it elsewhere, and push the directory",
        ) from None
