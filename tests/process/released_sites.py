"""Sites that run a released commit, taken from the git history, until they are upgraded to this checkout."""

import fcntl
import io
import shutil
import subprocess
import tarfile
from pathlib import Path
from typing import Self

from daemon_cluster import CLI_S_MAX, PASSPHRASE, ROOT
from exit_codes import has_succeeded
from nat_networks import NetworkSite

from tests.packaged_python import packaged_python

RELEASED = "3a624c4e"
"""The last release in which every site had to be able to call every other."""
FIRST_RELEASED = "4ffc3cd"
RELEASE_0_4 = "68b4605d"
RELEASE_0_5 = "fccbd13f8"
RELEASE_0_6 = "078c6717c"


def released_program(folder: Path, commit: str = RELEASED) -> tuple[str, ...]:
    """Put the release into ``folder``, and return its ``atoll`` command."""
    shutil.copytree(_compiled(commit), folder, dirs_exist_ok=True)
    place = ("-C", str(folder)) if commit == FIRST_RELEASED else ()  # its children start without -P
    variables = (f"PYTHONPATH={folder}", "PYTHONDONTWRITEBYTECODE=")
    return "env", *place, *variables, packaged_python(), "-P", "-m", "agent"


def _compiled(commit: str) -> Path:
    """Return a folder with the release and its bytecode, made once: each site would compile it for seconds."""
    folder = ROOT / ".cache" / f"release-{commit}"
    folder.parent.mkdir(exist_ok=True)
    with (folder.parent / "release.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # another test process may make it, too
        if not (folder / "complete").exists():
            words = ["git", "archive", commit, "agent", "firmware_profiles"]
            done = subprocess.run(words, cwd=ROOT, capture_output=True, check=False)
            assert done.returncode == 0, f"this test needs the git history: {done.stderr.decode()}"
            with tarfile.open(fileobj=io.BytesIO(done.stdout)) as archive:
                archive.extractall(folder)
            subprocess.run([packaged_python(), "-m", "compileall", "-q", folder / "agent"], check=True)
            (folder / "complete").touch()
    return folder


class ReleasedSite(NetworkSite):
    """Its agent and its commands are those of ``program``, while that is set."""

    def cli(self, *arguments, ok=True, text="", timeout_s=CLI_S_MAX):
        if not self.program:
            return super().cli(*arguments, ok=ok, text=text, timeout_s=timeout_s)
        done = subprocess.run(
            [*self.within, *self.program, *arguments, "--config", str(self.config)],
            capture_output=True,
            text=True,
            timeout=timeout_s,
            input=text,
            check=False,
        )
        assert has_succeeded(arguments, done) or not ok, f"{arguments}: {done.stdout}{done.stderr}"
        return done

    def found(self, jurisdiction: str = "DE") -> Self:
        (passphrase := self.folder / "passphrase").write_text(PASSPHRASE)
        self.cli(
            "init",
            "--name",
            self.name,
            "--region",
            f"region-{self.name}",
            "--tier",
            "core",
            "--jurisdiction",
            jurisdiction,
            "--passphrase-file",
            str(passphrase),
        )
        return self.start().wait_ready()

    def upgrade(self) -> Self:
        """Restart with the code of this checkout."""
        self.stop()
        del self.program
        return self.start().wait_ready()
