"""The sites of ``bench_upstream``. They are run only through the command ``atoll``, so any release can be one."""

import re
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil

START_S_MAX = 120.0
THIS_ATOLL = Path(sys.executable).with_name("atoll")
APPLICATION = """
[application.shop]
requests_per_minute = 10_000_000
tokens_per_minute = 100_000_000
requests_at_once = 100_000
tokens_per_day = 1_000_000_000
first_token_ms = 1000
"""
"""Limits that are counted, but never reached."""


@contextmanager
def run_process(command: list[str], log: Path, ready: str) -> Iterator[psutil.Process]:
    """Start a process, wait until its log has the text ``ready``, and end it afterwards."""
    with log.open("w") as output, subprocess.Popen(command, stdout=output, stderr=output, cwd=log.parent) as process:
        try:
            deadline = time.monotonic() + START_S_MAX
            while ready not in log.read_text():
                if process.poll() is not None or time.monotonic() > deadline:
                    raise RuntimeError(f"{command[0]} does not start: {log.read_text()}")
                time.sleep(0.1)
            yield psutil.Process(process.pid)
        finally:
            process.terminate()


class Site:
    """One site on a loopback address of its own."""

    def __init__(self, folder: Path, host: str, settings: str = "", command: Path = THIS_ATOLL) -> None:
        folder.mkdir()
        self.url = f"http://{host}:8000"
        self._folder = folder
        self._command = str(command)
        self._place = ("--name", folder.name, "--region", "here", "--tier", "edge", "--jurisdiction", "DE")
        self._config = folder / "atoll.toml"
        self._config.write_text(
            f'[site]\nstate_dir = "{folder}/state"\n[discovery]\nmdns = false\n'
            f'[listen]\nhttp_host = "{host}"\nmesh_host = "{host}"\n{settings}\n'
        )

    def atoll(self, *arguments: str) -> str:
        """Run a command at this site, and return its output."""
        command = [self._command, *arguments, "--config", str(self._config)]
        done = subprocess.run(command, capture_output=True, text=True, timeout=START_S_MAX, check=False)
        if done.returncode:
            raise RuntimeError(f"atoll {arguments[0]}: {done.stdout}{done.stderr}")
        return done.stdout.strip()

    @contextmanager
    def run(self, founder: "Site | None" = None) -> Iterator[psutil.Process]:
        """Found a cluster or join one, and yield the control process."""
        if founder is None:
            passphrase = self._folder / "passphrase"
            passphrase.write_text("correct horse battery\n")
            self.atoll("init", *self._place, "--passphrase-file", str(passphrase))
        else:
            self.atoll("join", founder.atoll("token", "create", *self._place))
        command = [self._command, "run", "--config", str(self._config)]
        with run_process(command, self._folder / "log", "is ready") as process:
            yield process

    def create_token(self, model: str, *, has_limits: bool = True) -> str:
        """Return the token of an application that may use the model at every site."""
        if has_limits:
            catalog = self._folder / "catalog.toml"
            catalog.write_text(APPLICATION)
            self.atoll("apply", str(catalog))
        printed = self.atoll("app", "token", "create", "shop", "--fleet", "--scope", f"infer:{model}")
        return str(re.findall(r"atoll_\S+", printed)[0])
