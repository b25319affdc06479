"""A user who runs ``atoll serve`` in a home folder of her own."""

import contextlib
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil
from daemon_cluster import ROOT, new_address, patient, scratch

ATOLL = (sys.executable, "-m", "agent")
DOUBLE = ROOT / "examples/double.onnx"


class Serving:
    """One ``atoll serve --json`` that is ready."""

    def __init__(self, user: "User", process: subprocess.Popen, errors: Path):
        self.user, self.process = user, process
        lines = []
        for line in process.stdout:
            lines.append(line)
            if line.startswith("}"):
                break
        self.errors = errors.read_text()
        assert lines, self.errors
        self.told = json.loads("".join(lines))
        assert "url" in self.told, self.errors + str(self.told)

    def ask(self, sender: "User | None" = None) -> str:
        """Run the printed command in a shell."""
        request = self.told["request"] if "request" in self.told else self.told["models"][0]["request"]
        return (sender or self.user).shell(f"{request} --silent --show-error --fail-with-body --noproxy '*'")

    def stop(self, number=signal.SIGTERM) -> int:
        self.process.send_signal(number)
        return self.process.wait(patient(60))


class User:
    def __init__(self, home: Path, *, has_own_address: bool = True, within: tuple[str, ...] = ()):
        self.home, self.within = home, within
        self.folder = home / ".local/state/atoll/local"
        self.environment = {**os.environ, "HOME": str(home), "PYTHONPATH": str(ROOT)}
        for name in ("XDG_STATE_HOME", "XDG_CONFIG_HOME"):
            self.environment.pop(name, None)
        self.started: list[subprocess.Popen] = []
        self.host = new_address() if has_own_address else "127.0.0.1"
        home.mkdir(parents=True, exist_ok=True)
        if has_own_address:  # other tests run at the same time
            self.folder.mkdir(parents=True)
            self.add_settings(f'[listen]\nhttp_host = "{self.host}"')

    def add_settings(self, text: str) -> None:
        with (self.folder / "settings.toml").open("a") as file:
            file.write(text + "\n")

    def start(self, *command: object, **options) -> subprocess.Popen:
        process = subprocess.Popen(
            [*self.within, *map(str, command)],
            cwd=self.home,
            env=self.environment,
            text=True,
            stdout=subprocess.PIPE,
            **options,
        )
        self.started.append(process)
        return process

    def serve(self, *words: object) -> Serving:
        errors = self.home / f"errors-{len(self.started)}"
        with errors.open("w") as file:
            return Serving(self, self.start(*ATOLL, "serve", *words, "--json", stderr=file), errors)

    def run(self, *command: object) -> subprocess.CompletedProcess:
        process = self.start(*command, stdin=subprocess.DEVNULL, stderr=subprocess.PIPE)
        output, errors = process.communicate(timeout=patient(300))
        return subprocess.CompletedProcess(command, process.returncode, output, errors)

    def atoll(self, *words: object) -> subprocess.CompletedProcess:
        return self.run(*ATOLL, *words)

    def shell(self, text: str) -> str:
        done = self.run("sh", "-c", text)
        assert done.returncode == 0, done
        return done.stdout

    def served_models(self) -> set[str]:
        status = json.loads(self.atoll("status", "--json", "--config", self.folder / "running.toml").stdout)
        return {f"{model['name']}:{model['version']}" for model in status["models"]}

    def site_processes(self) -> list[psutil.Process]:
        """The keeper and all below it."""
        keepers = [
            process
            for process in psutil.process_iter(["cmdline"])
            if "agent.cli.serve.agent_supervisor" in (words := process.info["cmdline"] or ())
            and any(word.startswith(str(self.folder.parent)) for word in words)
        ]
        return [process for keeper in keepers for process in (keeper, *keeper.children(recursive=True))]


def living(processes: list[psutil.Process]) -> list[psutil.Process]:
    found = []
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            if process.is_running() and process.status() != psutil.STATUS_ZOMBIE:
                found.append(process)
    return found


@contextlib.contextmanager
def new_user(home: str = "home", **options) -> Iterator[User]:
    with scratch() as folder:
        user = User(folder / home, **options)
        try:
            yield user
        finally:
            site = user.site_processes()
            for process in user.started:
                with process:
                    process.kill()
            psutil.wait_procs(living(site), patient(30))
