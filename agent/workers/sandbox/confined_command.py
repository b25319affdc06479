"""Runs ``python -m MODULE ARGUMENT...`` so that it can open only libraries and its working folder.

The command keeps its access to the network.

The web UI's deployments run like this. A model's settings can name any path, which transformers would read into the
published model.
"""

import contextlib
import os
import sys
from pathlib import Path

from agent.drivers.system.python_command import SOURCE_ROOT, module_command
from agent.workers.sandbox.sandbox import confine_files

NICENESS = 10
"""A conversion takes all cores for minutes, while the site serves."""
_READ = (
    "/proc",
    "/sys/fs/cgroup",
    "/etc/resolv.conf",
    "/etc/hosts",
    "/etc/host.conf",
    "/etc/nsswitch.conf",
    "/etc/gai.conf",
    "/etc/passwd",
    "/etc/os-release",  # pip fails if it may not read these two
    "/etc/debian_version",
    "/etc/ssl/certs",
    "/etc/ssl/openssl.cnf",
    "/etc/pki/tls/certs",
    "/etc/pki/ca-trust",
    "/usr/share/ca-certificates",
    "/usr/local/share/ca-certificates",
)
"""For its child processes, and for downloads. Landlock hides the memory, files and environment of other processes in
/proc.
"""
_CERTIFICATES = ("SSL_CERT_FILE", "SSL_CERT_DIR", "REQUESTS_CA_BUNDLE", "PIP_CERT")


def main() -> None:
    """Confine this process, and become the command."""
    os.nice(NICENESS)
    with contextlib.suppress(OSError):  # if memory runs out, this ends before any part of the site
        Path("/proc/self/oom_score_adj").write_text("1000", encoding="ascii")
    named = filter(None, map(os.environ.get, _CERTIFICATES))
    wheels = [place for place in os.environ.get("PIP_FIND_LINKS", "").split() if place.startswith("/")]
    read = [*map(Path, (*_READ, *named, *wheels)), Path(sys.prefix, "pyvenv.cfg")]
    if why := confine_files(Path.cwd(), read=read, listed=SOURCE_ROOT):
        sys.exit(f"the kernel cannot keep a conversion from this site's files ({why}); use atoll model push")
    os.execv(sys.executable, module_command(*sys.argv[1:]))  # noqa: S606 - this Python, no shell


if __name__ == "__main__":
    main()
