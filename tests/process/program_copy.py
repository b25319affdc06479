"""Sites that run a changed copy of the program."""

import re
import shutil
import subprocess
import sys

from daemon_cluster import CLI_S_MAX, ROOT, Daemon, patient
from exit_codes import has_succeeded


def copy_without(folder, removed):
    """Copy the program, remove the folders and lines of these features, and return its command."""
    for name in ("agent", "firmware_profiles"):
        shutil.copytree(ROOT / name, folder / name)
    listing = folder / "agent/features/__init__.py"
    for name in removed:
        shutil.rmtree(folder / "agent/features" / name)
        text, count = re.subn(rf'(?m)^    "{name}",.*\n', "", listing.read_text())
        assert count == 1
        listing.write_text(text)
    return "env", f"PYTHONPATH={folder}", sys.executable, "-P", "-m", "agent"


class SiteOfCopy(Daemon):
    """Its commands are those of its ``program``, too."""

    def cli(self, *arguments, ok=True):
        command = [*self.program, *arguments, "--config", str(self.config)]
        done = subprocess.run(command, capture_output=True, text=True, timeout=patient(CLI_S_MAX), check=False)
        assert has_succeeded(arguments, done) or not ok, f"{arguments}: {done.stdout}{done.stderr}\n{self.log()}"
        return done
