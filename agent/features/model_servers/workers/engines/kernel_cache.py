"""The folder in which an engine keeps what it has compiled for a model. Copies of the model share it."""

import fcntl
import os
import shutil
import stat
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

from agent.drivers.system.clock import wall_s

CACHE_BYTES_MAX: Final = 16 << 30
"""Keeps a faulty engine from filling the site's disk. It is four times the most that CUDA keeps in its own cache."""
CHECK_EVERY_S: Final = 30.0
UNUSED_S: Final = 30 * 86_400.0
"""The cache of a model that has not started for so long is deleted. The model has probably been removed."""
_ENTRY_BYTES: Final = 4096
"""The least that a name counts, which also bounds the time of a check."""
_RETRY_S: Final = 0.5
_VARIABLES: Final = {
    "HOME": "",
    "FLASHINFER_WORKSPACE_BASE": "",
    "XDG_CACHE_HOME": ".cache",
    "XDG_CONFIG_HOME": ".config",
    "HF_HOME": "huggingface",
    "VLLM_CACHE_ROOT": "vllm",
    "TRITON_CACHE_DIR": "triton",
    "TORCHINDUCTOR_CACHE_DIR": "inductor",
    "CUDA_CACHE_PATH": "cuda",
}


def cache_variables(cache: Path) -> dict[str, str]:
    """Return the environment variables that lead the engines and their compilers to the cache."""
    return {name: str(cache / folder) for name, folder in _VARIABLES.items()}


def hold_cache(cache: Path) -> int:
    """Create the cache, or empty it if it is too large; return a descriptor that marks it as in use.

    Other copies that use a cache which is too large end at their next check, and this waits for that.
    """
    cache.mkdir(mode=0o700, parents=True, exist_ok=True)
    cache.chmod(0o700)  # an earlier engine may have changed it
    folder = os.open(cache, os.O_RDONLY | os.O_DIRECTORY)
    while is_too_large(cache):
        try:
            fcntl.flock(folder, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            time.sleep(_RETRY_S)
        else:
            _empty(cache)
            break
    fcntl.flock(folder, fcntl.LOCK_SH)
    os.utime(folder)
    return folder


def remove_unused_caches(parent: Path) -> None:
    """Delete the old ones among an engine's caches, which are all that ``parent`` holds."""
    before = wall_s() - UNUSED_S
    for cache in parent.glob("*"):
        with suppress(OSError), ExitStack() as closing:  # a running engine holds it, or another start removes it
            if cache.lstat().st_mtime < before:
                folder = os.open(cache, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
                closing.callback(os.close, folder)
                fcntl.flock(folder, fcntl.LOCK_EX | fcntl.LOCK_NB)
                shutil.rmtree(cache)


def is_too_large(cache: Path) -> bool:
    """Whether it holds more than ``CACHE_BYTES_MAX``, or cannot be measured."""
    size, folders = 0, [str(cache)]
    while folders and size <= CACHE_BYTES_MAX:
        try:
            with os.scandir(folders.pop()) as entries:
                for entry in entries:
                    size += _count_bytes(entry)
                    if entry.is_dir(follow_symlinks=False):
                        folders.append(entry.path)
        except (FileNotFoundError, NotADirectoryError):  # a compiler has just removed it
            continue
        except OSError:
            return True
    return size > CACHE_BYTES_MAX


def _count_bytes(entry: os.DirEntry[str]) -> int:
    try:
        status = entry.stat(follow_symlinks=False)
    except FileNotFoundError:
        return 0
    if stat.S_ISDIR(status.st_mode) and ~status.st_mode & (stat.S_IRUSR | stat.S_IXUSR):
        return CACHE_BYTES_MAX + 1  # the sandbox could not measure it, even if this process can
    return max(status.st_size, status.st_blocks * 512, _ENTRY_BYTES)


def _empty(cache: Path) -> None:
    """Links are removed, and never followed: the engine has made them."""
    for entry in cache.iterdir():
        if entry.is_symlink() or not entry.is_dir():
            entry.unlink()
        else:
            shutil.rmtree(entry)
