"""JavaScript clients and the TypeScript compiler, from npm, installed once. They run on Node.js 26."""

import fcntl
import hashlib
import subprocess
from pathlib import Path

PACKAGES = (
    "ai@7.1.27",
    "@ai-sdk/openai@4.0.145",
    "@ai-sdk/anthropic@4.0.129",
    "zod@4.7.4",
    "js-tiktoken@1.0.21",  # has OpenAI's vocabulary, which Python's tiktoken would download
    "typescript@7.1.2",
)
CACHE = Path(__file__).parents[1] / ".cache"


def installed() -> Path:
    """Return the folder with the packages."""
    CACHE.mkdir(exist_ok=True)
    folder = CACHE.resolve() / f"npm-{hashlib.sha256(str(PACKAGES).encode()).hexdigest()[:8]}"
    with (CACHE / "npm.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # another test process may install them, too
        if not (folder / "complete").exists():
            options = "--silent", "--no-audit", "--ignore-scripts", "--prefix", folder
            subprocess.run(["npm", "install", *options, *PACKAGES], check=True)
            (folder / "complete").touch()
    return folder


def run_module(source: str) -> str:
    """Run JavaScript that may import the packages; return what it prints."""
    command = ["node", "--input-type=module"]
    done = subprocess.run(command, input=source, cwd=installed(), capture_output=True, text=True, check=False)
    assert not done.returncode, done.stderr
    return done.stdout
