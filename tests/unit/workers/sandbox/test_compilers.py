"""The programs that Triton starts work in the sandbox."""

import os
import subprocess
import sys

import pytest

AS_ON_UBUNTU = """
cp /sbin/ldconfig "$0" && mount -t tmpfs none /sbin/ && cp "$0" /sbin/ldconfig.real
printf '#!/bin/sh\\nexec /sbin/ldconfig.real "$@"\\n' > /sbin/ldconfig && chmod +x /sbin/ldconfig && exec "$@"
"""
TRAINER = """
import subprocess
from agent.workers.sandbox.compilers import toolchain_paths
from agent.workers.sandbox.sandbox import confine

confine(read=(), may_fork=True, programs=toolchain_paths())
subprocess.run(["/sbin/ldconfig", "-p"], check=True)
"""


@pytest.mark.root
@pytest.mark.skipif(os.geteuid() != 0, reason="mounting needs root")
def test_ldconfig_lists_the_libraries_also_where_it_is_a_script(tmp_path):
    command = ["unshare", "--mount", "sh", "-c", AS_ON_UBUNTU, tmp_path / "ldconfig", sys.executable, "-c", TRAINER]
    assert "libc.so.6" in subprocess.check_output(command, text=True, timeout=60)
