"""A real language model for tests: SmolLM2-135M-Instruct, downloaded and converted once."""

import contextlib
import fcntl
import hashlib
import shutil
from functools import partial
from pathlib import Path

from huggingface_hub import snapshot_download

from agent.features.language.workers.convert import decoder_export

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
MINILM = "sentence-transformers/all-MiniLM-L6-v2"
"""A small model for embeddings."""
CACHE = Path(__file__).parents[2] / ".cache"
TRIES = 4
"""Of the download."""


def smollm() -> Path:
    """Return a folder that ``atoll model push`` takes without converting it; it takes two seconds the first time."""
    sources = map(Path.read_bytes, sorted(Path(decoder_export.__file__).parent.glob("*.py")))
    folder = CACHE / f"smollm-{hashlib.sha256(b''.join(sources)).hexdigest()[:8]}"
    CACHE.mkdir(exist_ok=True)
    with (CACHE / "smollm.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # another test run may make it, too
        if not folder.exists():
            for former in CACHE.glob("smollm-*"):
                shutil.rmtree(former)
            source = download()
            made = CACHE / "smollm-new"
            decoder_export.main(source, made)
            for name in ("tokenizer.json", "tokenizer_config.json", "generation_config.json"):
                shutil.copy(source / name, made)
            made.rename(folder)
    return folder


def download(model: str = MODEL) -> Path:
    """Return the folder with the original files, which are downloaded only if the client's cache lacks them."""
    fetch = partial(snapshot_download, model, allow_patterns=["*.json", "*.safetensors"])
    for _ in range(TRIES - 1):
        with contextlib.suppress(Exception):  # which ones depends on the client's HTTP library
            return Path(fetch())
    return Path(fetch())
