"""Runs the requests that the web UI offers to copy, as a user does."""

import asyncio
import os
import subprocess
import sys
from pathlib import Path

from chromium import Chromium

LANGUAGES = ("curl", "Python")


async def copy_request(browser: Chromium, language: str) -> str:
    """Choose the language, and return the text that is shown."""
    await browser.click(f".request .choice button:nth-child({LANGUAGES.index(language) + 1})")
    return await browser.run("document.querySelector('.request-code').innerText")


async def run_copied(text: str, language: str, folder: Path, **variables: str) -> str:
    """Return what it prints. curl also prints the status, in a last line."""
    (folder / ".curlrc").write_text('silent\nshow-error\nwrite-out = "\\nstatus %{http_code}"\n')
    command = ["sh", "-c", text] if language == "curl" else [sys.executable, "-c", text]
    environment = {**os.environ, "CURL_HOME": str(folder), "no_proxy": "*", "NO_PROXY": "*", **variables}
    done = await asyncio.to_thread(
        subprocess.run, command, cwd=folder, env=environment, capture_output=True, text=True, timeout=300, check=False
    )
    assert done.returncode == 0, (text, done.stderr)
    return done.stdout
