"""Downloads a large file into the cache of Hugging Face's client, so that an interrupted download resumes.

That client writes to a file with a random name and deletes it on any failure, both over HTTP and with Xet. Here the
bytes go to a file that is named by their hash. Once verified, it becomes the cache's blob, which the client then uses.
"""

import hashlib
import os
import re
import time
from importlib import import_module
from pathlib import Path
from typing import Any, BinaryIO, Final

import huggingface_hub as hub
from huggingface_hub import constants

utils: Any = import_module("huggingface_hub.utils")
"""The client documents these helpers, but does not declare them for type checkers."""

RESUMED_BYTES_MIN: Final = 16 << 20
"""A smaller file is soon downloaded again, and is not worth the additional requests."""
RANGE_BYTES: Final = 1 << 30
"""The hub gives out no more than 50 GB in one response. Each range also gets a fresh link, since links expire."""
PAUSES_S: Final = (1, 2, 4, 8, 15)
"""Between attempts that bring no new bytes; together they outlast the reconnection of a router."""
_READ_BYTES: Final = 1 << 20
_RETRIED: Final = (0, 408, 429, 500, 502, 503, 504)
"""Statuses, where 0 stands for a connection that failed."""
_PARTIAL_CONTENT: Final = 206


def download(client: hub.HfApi, repository: str, commit: str | None, file: Any) -> Path:
    """Return the path in the cache of a ``RepoSibling``; raises what the client raises, and ``OSError``."""

    def ask_client(**options: Any) -> Any:
        return client.hf_hub_download(repository, file.rfilename, revision=commit, **options)

    is_small = file.size is not None and file.size < RESUMED_BYTES_MIN
    if is_small or constants.HF_XET_HIGH_PERFORMANCE or not ask_client(dry_run=True).will_download:
        return Path(ask_client())
    url = hub.hf_hub_url(repository, file.rfilename, revision=commit, endpoint=client.endpoint)
    about = hub.get_hf_file_metadata(url)
    # The client names a blob by its ETag. At a mirror that need not be the hash, and the list may lack hash and size.
    sha256, length = about.etag or "", about.size or 0
    is_hash = re.fullmatch("[0-9a-f]{64}", sha256) and (file.lfs is None or file.lfs.sha256 == sha256)
    if not is_hash or length < RESUMED_BYTES_MIN:
        return Path(ask_client())
    cache, folder = Path(constants.HF_HUB_CACHE), f"models--{repository.replace('/', '--')}"
    blob, lock = cache / folder / "blobs" / sha256, cache / ".locks" / folder / f"{sha256}.lock"
    for path in (blob, lock):
        path.parent.mkdir(parents=True, exist_ok=True)
    with utils.WeakFileLock(lock):  # the client's own, so that no two programs download the same file
        if ask_client(dry_run=True).will_download:
            _fetch_blob(url, blob, length, file.rfilename, is_hash_listed=file.lfs is not None)
    cached = Path(ask_client())
    if not cached.is_symlink():  # the client has had to copy the blob, as on Windows
        blob.unlink(missing_ok=True)
    return cached


def _fetch_blob(url: str, blob: Path, length: int, name: str, *, is_hash_listed: bool) -> None:
    """Complete and verify the blob.

    Leave it to the client, which also has Xet, if ranges bring no byte at all, or if the ETag may not be a hash.
    """
    part = blob.with_suffix(".incomplete")
    part.touch()
    # Not appended: where locks do not work, as on some NFS mounts, two programs write the same bytes to the same place.
    with part.open("r+b") as file:
        try:
            _fetch_rest(url, file, length, name)
        except Exception:
            if file.seek(0, os.SEEK_END):
                raise
        is_begun = bool(file.seek(0, os.SEEK_END))
        is_intact = is_begun and _hash_of(file, length, name) == blob.name
        os.fsync(file.fileno())
    if is_intact:
        part.replace(blob)
        return
    part.unlink()
    if is_begun and is_hash_listed:
        raise OSError(f"{name} does not have the SHA-256 that the hub names, and was deleted")


def _fetch_rest(url: str, file: BinaryIO, length: int, name: str) -> None:
    done, pauses_s = file.seek(0, os.SEEK_END), iter(PAUSES_S)
    with _progress(name, length, done) as progress:
        while done < length:
            try:
                _fetch_range(url, file, length, progress)
            except Exception as error:
                status = getattr(getattr(error, "response", None), "status_code", 0)
                is_of_disk = isinstance(error, OSError) and error.errno is not None
                if is_of_disk or status not in _RETRIED:
                    raise
                if file.seek(0, os.SEEK_END) == done:
                    if (pause_s := next(pauses_s, None)) is None:
                        raise
                    time.sleep(pause_s)
            if file.seek(0, os.SEEK_END) > done:
                done, pauses_s = file.tell(), iter(PAUSES_S)


def _fetch_range(url: str, file: BinaryIO, length: int, progress: Any) -> None:
    """Write the next range at the file's position; raise unless all of it arrives."""
    start = file.tell()
    end = min(start + RANGE_BYTES, length)
    headers = utils.build_hf_headers() | {"Range": f"bytes={start}-{end - 1}", "Accept-Encoding": "identity"}
    timeout_s = constants.HF_HUB_DOWNLOAD_TIMEOUT
    # The session drops the token when it is redirected to another host.
    with hub.get_session().stream("GET", url, headers=headers, timeout=timeout_s, follow_redirects=True) as response:
        utils.hf_raise_for_status(response)
        if response.status_code != _PARTIAL_CONTENT:  # a server without ranges sends the whole file
            if response.headers.get("Content-Length", str(length)) != str(length):
                raise ConnectionError("the server has sent something other than the file")
            start, end = file.seek(0), length
        elif not response.headers.get("Content-Range", "").startswith(f"bytes {start}-"):
            raise ConnectionError("the server has sent another part of the file than was asked for")
        progress.update(start - progress.n)
        for chunk in response.iter_bytes():
            progress.update(file.write(chunk[: end - file.tell()]))
            if file.tell() == end:
                return
    raise ConnectionError("the response has ended early")


def _hash_of(file: BinaryIO, length: int, name: str) -> str:
    found = hashlib.sha256()
    file.seek(0)
    with _progress(f"checking {name}", length, 0, leave=False) as progress:
        while chunk := file.read(_READ_BYTES):
            found.update(chunk)
            progress.update(len(chunk))
    return found.hexdigest()


def _progress(title: str, total: int, done: int, *, leave: bool = True) -> Any:
    """Return a bar like the client's, which shows only in a terminal."""
    return utils.tqdm(desc=title, total=total, initial=done, unit="B", unit_scale=True, leave=leave, disable=None)
