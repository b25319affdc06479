"""Tries the site's launcher: starts ranks on the hosts, lets them connect, and names the hosts that cannot train."""

import tempfile
import time
from collections.abc import Collection
from contextlib import closing
from pathlib import Path

from agent import __version__
from agent.cli.doctor.findings import Finding, fine, not_measured, problem
from agent.cli.doctor.service import lacks_launcher_drop_in
from agent.config.settings import SiteSettings
from agent.drivers.processes.job_logs import end_of
from agent.drivers.system.clock import monotonic_s
from agent.drivers.training.trainer_client import is_confined
from agent.features.launcher.daemon.launcher_settings import launcher_of
from agent.features.launcher.drivers.attempt import LOOK_S, Attempt, Launcher
from agent.features.launcher.logic.launched_ranks import (
    DONE,
    GO,
    WORK,
    QueueTooLong,
    RankInstructions,
    RankState,
    host_names,
    unfit_hosts,
)
from agent.logic.training.trainer_messages import AttemptFailed, ForkRequest, Rank

QUEUE_S_MAX, START_S_MAX = 30.0, 60.0
"""A person is waiting, and the whole doctor has two minutes."""
OUTPUT_CHARS_MAX = 600
MANUAL = "see docs/operate/many-machines.md"


def launcher_finding(settings: SiteSettings) -> Finding:
    """Start as many ranks as a job may get."""
    launcher = launcher_of(settings)
    if lacks_launcher_drop_in(launcher.folder):
        return problem(f"the agent's systemd unit has no drop-in launcher.conf that names {launcher.folder}", MANUAL)
    with tempfile.TemporaryDirectory() as name:
        log = Path(name, "log")
        try:
            with closing(Attempt(launcher, "doctor-", log)) as attempt:
                _start_ranks(attempt, launcher, settings)
        except QueueTooLong as error:
            waited = f"the hosts were not checked, because only {error.what}{_output(log)}"
            return not_measured(
                waited, "try again when they are free; if they are, check that the command starts each rank"
            )
        except AttemptFailed as error:
            return problem("; ".join(filter(None, (error.what, error.why))) + _output(log), MANUAL)
    return _finding(attempt.states.values())


def _output(log: Path) -> str:
    """Return the end of what the launcher has printed, to append to a finding."""
    text = " / ".join(end_of(log).decode(errors="replace").strip().splitlines())[-OUTPUT_CHARS_MAX:]
    return text and f"; {text}"


def _start_ranks(attempt: Attempt, launcher: Launcher, settings: SiteSettings) -> None:
    rank = Rank(0, launcher.processes, network="sealed")
    device = settings.hardware.device_settings()
    fork = ForkRequest("trainer", str(attempt.folder.path / WORK), rank=rank, has_code=True, device=device)
    paths = launcher.shared_paths(str(dataset.path) for dataset in settings.datasets.values())
    attempt.launch(RankInstructions(__version__, fork, paths), QUEUE_S_MAX)
    while not attempt.has_started():
        time.sleep(LOOK_S)
    states = attempt.states.values()
    if all(state.version == __version__ for state in states):
        attempt.tell(GO)
        until = monotonic_s() + START_S_MAX
        while attempt.has_started() and (late := [state for state in states if not state.ready]):
            if monotonic_s() > until:
                raise AttemptFailed(f"the ranks on {host_names(late)} have not connected in {START_S_MAX:g} s")
            time.sleep(LOOK_S)
    attempt.tell(DONE)


def _finding(states: Collection[RankState]) -> Finding:
    problems, ready = unfit_hosts(states, __version__), [(state, state.ready) for state in states if state.ready]
    if unconfined := [(state, its) for state, its in ready if not is_confined(its.sandbox)]:
        hosts = host_names(state for state, _ in unconfined)
        problems.append(f"the sandbox is incomplete on {hosts} ({unconfined[0][1].sandbox})")
    if problems:
        return problem("; ".join(problems), MANUAL)
    gpus = sum(its.device != "cpu" for _, its in ready)
    fallback = next(
        (f"the GPU of {state.host} is not used: {its.passed_over}" for state, its in ready if its.passed_over), ""
    )
    return fine(f"{len(states)} ranks have started and connected on {host_names(states)}, {gpus} with a GPU", fallback)
