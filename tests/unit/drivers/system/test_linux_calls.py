"""The system calls that some builds of Python lack, and that the source gets them nowhere else."""

import fcntl
import os
import re
import signal
import subprocess
from pathlib import Path

import pytest

from agent.drivers.system import linux_calls

SOURCE = Path(linux_calls.__file__).parents[2]
LACKING = {
    "fcntl": r"F_\w*SEAL\w*",
    "mmap": "MADV_FREE",
    "os": r"memfd_create|MFD_\w+|pidfd_open|P_PIDFD|RWF_\w+|copy_file_range",
    "select": "EPOLLEXCLUSIVE",
    "signal": "pidfd_send_signal",
    "socket": r"IPPROTO_MPTCP|IPV6_DONTFRAG|IPV6_\w*PATHMTU|SO_INCOMING_CPU|TCP_NOTSENT_LOWAT",
}
"""What Debian's Python has and conda-forge's 3.13 and 3.14 lack, without Bluetooth and other rare kinds of sockets."""


def test_the_source_uses_no_name_that_conda_forge_s_python_lacks() -> None:
    uses = (rf"{module}(?:\.| import [\w, ]*)(?:{names})" for module, names in LACKING.items())
    lacking = re.compile(rf"\b(?:{'|'.join(uses)})\b")
    assert [(path.name, name) for path in SOURCE.rglob("*.py") for name in lacking.findall(path.read_text())] == []


@pytest.mark.parametrize("may_seal", [True, False])
def test_a_memory_file_is_sealed_only_if_it_may_be(*, may_seal: bool) -> None:
    with os.fdopen(linux_calls.memfd_create("test", may_seal=may_seal), "wb") as file:
        assert not os.get_inheritable(file.fileno())
        assert fcntl.fcntl(file, linux_calls.F_GET_SEALS) == (0 if may_seal else linux_calls.F_SEAL_SEAL)
        file.truncate(8)
        if may_seal:
            for seal, size in ((linux_calls.F_SEAL_GROW, 9), (linux_calls.F_SEAL_SHRINK, 7)):
                fcntl.fcntl(file, linux_calls.F_ADD_SEALS, seal)
                with pytest.raises(PermissionError):
                    file.truncate(size)


@pytest.mark.process
def test_a_process_is_signalled_by_its_descriptor_until_it_is_gone() -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        descriptor = linux_calls.pidfd_open(child.pid)
        linux_calls.pidfd_send_signal(descriptor, signal.SIGKILL)
        assert child.wait() == -signal.SIGKILL
    with pytest.raises(ProcessLookupError):
        linux_calls.pidfd_send_signal(descriptor, signal.SIGKILL)
    os.close(descriptor)
