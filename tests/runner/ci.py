"""The system tests of ``.ci/run``: those of our promises, and as many others as end in time."""

from collections.abc import Collection, Sequence
from dataclasses import replace

from tests.runner.ci_plan import estimate_seconds, plan_files
from tests.runner.promises import select_promised
from tests.runner.pytest_runs import CLEAN_UP_S, CLUSTERS, PytestRuns
from tests.runner.report import print_files, report_results
from tests.runner.tiers import RecordedFile

PLANNED_SHARE = 0.85
"""Of the remaining time. The rest is for loading the tests, and for files that take longer than recorded."""
WHOLE_FILES_ROOM = 2.25
"""Files with promised tests run whole if so many times their recorded time is left. With less, the set-up and
``make test`` have shown that the machine is slow."""


def run_ci(runs: PytestRuns, files: Sequence[RecordedFile], changed_paths: Collection[str], seconds: float) -> bool:
    """Return True if nothing has failed. Only the promised tests may take longer than ``seconds``."""
    began_at = runs.clock()
    end_at = began_at + seconds - CLEAN_UP_S
    promised = select_promised(files)
    recorded_s = estimate_seconds(promised, CLUSTERS)
    print(f"{len(promised)} files test the compliance promises, the upgrade from the last release and the real vLLM.")
    promised_runs = runs
    if seconds < WHOLE_FILES_ROOM * recorded_s:
        promised_runs = replace(runs, options=(*runs.options, "--promised"))
    is_well = promised_runs.run_in_turn(promised)

    slowdown = (runs.clock() - began_at) / recorded_s
    left_s = max(0.0, end_at - runs.clock())
    others = [file for file in files if file not in promised]
    plan = plan_files(others, changed_paths, runs.commit, PLANNED_SHARE * left_s / slowdown, CLUSTERS)
    print(f"They took {slowdown:.2f} times their recorded time, and {left_s / 60:.1f} minutes are left.")
    print_files("Chosen for the changed areas", plan.changed)
    print_files("Chosen by rotation", plan.rotating)
    planned = plan.changed + plan.rotating
    is_well &= runs.run_in_turn(planned, end_at)

    results = runs.results.read()
    print_files(
        "Left out for lack of time; `make test-system` runs them", [file for file in others if file not in planned]
    )
    print_files("Left out because they had not ended in time", [file for file in planned if file.name not in results])
    shortened = [file for file in promised if file.name in results and not results[file.name].is_whole]
    print_files("Left out for lack of time: the tests after those of our promises in these files", shortened)
    ended = [file for file in planned if file.name in results]
    return report_results(promised + ended, results, is_well=is_well)
