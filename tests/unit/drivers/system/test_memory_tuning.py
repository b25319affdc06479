import gc
import os
import subprocess
import sys
import weakref

import certifi
import pytest

from agent.drivers.system import memory_tuning


def test_the_collector_rests_while_modules_are_imported_and_leaves_them_alone_afterwards() -> None:
    frozen = gc.get_freeze_count()
    with memory_tuning.importing():
        assert not gc.isenabled()
    assert gc.isenabled()
    assert gc.get_freeze_count() > frozen


def test_a_collector_that_was_off_stays_off() -> None:
    gc.disable()
    try:
        with memory_tuning.importing():
            pass
        assert not gc.isenabled()
    finally:
        gc.enable()


def test_a_failed_import_leaves_the_collector_on() -> None:
    with pytest.raises(ImportError), memory_tuning.importing():
        raise ImportError
    assert gc.isenabled()


def test_the_garbage_of_imports_is_not_frozen() -> None:
    with memory_tuning.importing():
        replaced = weakref.ref(type("Replaced", (), {}))  # a class refers to itself
    gc.unfreeze()
    assert replaced() is None


BURST = """
import ctypes, threading
from agent.drivers.system import memory_tuning

def resident_kib():
    with open("/proc/self/statm") as file:
        return int(file.read().split()[1]) * 4

assert memory_tuning.limit_heap()
memory_tuning.trim_heap()
before = resident_kib()
small = []
for _ in range(5):
    burst = []
    for _ in range(40):
        burst.append(bytearray(256 << 10))
        burst[-1][::4096] = bytes(64)
        small.append(bytes(600))
    del burst
print(resident_kib() - before)
"""


def test_a_burst_of_large_buffers_is_given_back() -> None:
    done = subprocess.run([sys.executable, "-c", BURST], check=True, capture_output=True, text=True, timeout=30)
    assert int(done.stdout) < 2048, "10 MiB were used five times, with small objects between"


def test_the_memory_of_a_process_is_told_and_one_that_is_gone_has_none() -> None:
    assert memory_tuning.resident_bytes(os.getpid()) > 1 << 20
    assert memory_tuning.resident_bytes(None) == memory_tuning.resident_bytes(2**22 + 1) == 0


AUTHORITIES = """
import ssl
from agent.drivers.system import memory_tuning

memory_tuning.import_aiohttp_without_authorities()
from aiohttp.connector import _SSL_CONTEXT_VERIFIED

print(len(_SSL_CONTEXT_VERIFIED.get_ca_certs()), len(ssl.create_default_context().get_ca_certs()) > 0)
"""


def test_aiohttp_loads_no_authorities_while_later_contexts_do(monkeypatch) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", certifi.where())
    assert subprocess.check_output([sys.executable, "-c", AUTHORITIES], text=True).split() == ["0", "True"]
