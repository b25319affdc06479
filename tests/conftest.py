"""Settings of all tests."""

import gc
import os
import subprocess
import sys
from collections.abc import Iterator

import pytest
from hypothesis import HealthCheck, settings

from tests import cpu_time
from tests.debian_programs import LAUNCHERS
from tests.effort import PROVES, portion
from tests.process import forked_children
from tests.runner.marks import check_promises_always_run, select_quick
from tests.runner.tiers import read_files

# Before PyTorch and numpy are loaded. Their threads wait for each other by spinning, which on cores that other tests
# use as well takes many times the CPU time of the work. Forked trainers, which choose their own number, sleep instead.
os.environ |= {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1", "OMP_WAIT_POLICY": "PASSIVE"}
# Before gRPC is loaded. Once a test has used it, it would start its threads again in each forked child, and abort the
# child when that closes the descriptors that it has inherited.
os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"
os.environ["PATH"] = f"{os.environ.get('PATH', os.defpath)}:{LAUNCHERS}"

settings.register_profile(
    "atoll",
    max_examples=portion(100, 3),
    deadline=None,  # the machine may be busy
    derandomize=not PROVES,  # the same cases each time; `make prove` draws new ones
    suppress_health_check=[HealthCheck.too_slow],
)
settings.load_profile("atoll")


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    """Keep the garbage collector from walking over all modules and tests, again and again."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--quick", action="store_true", help="leave out the tests marked root or system")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Leave out tests marked ``prove`` unless ``make prove`` runs or ``-m`` names the mark, and apply ``--quick``."""
    check_promises_always_run(items)
    chosen = items
    if not PROVES and "prove" not in config.getoption("markexpr"):
        chosen = [item for item in chosen if not item.get_closest_marker("prove")]
    if config.getoption("quick"):
        chosen = select_quick(chosen, read_files())
    config.hook.pytest_deselected(items=[*set(items).difference(chosen)])
    items[:] = chosen


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    cpu_time.begin_file(item.nodeid.partition("::")[0])
    if "torch" in sys.modules:
        forked_children.start_autograd()


@pytest.fixture
def forks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Start a site's other processes by forks of the test's process, so that each need not load PyTorch."""
    import torch  # noqa: PLC0415 - takes seconds

    import agent.workers.data.dataset_summary  # noqa: PLC0415
    import agent.workers.training.trainer  # noqa: F401, PLC0415

    torch.set_num_threads(1)  # others would not survive a fork
    monkeypatch.setattr(subprocess, "_fork_exec", forked_children.fork_module)
