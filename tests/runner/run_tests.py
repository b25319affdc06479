"""Runs the tests for the Makefile and for CI, and records their times."""

import argparse
import signal
import sys
from dataclasses import replace

from tests.effort import PROVES
from tests.runner import git_history
from tests.runner.ci import run_ci
from tests.runner.pytest_runs import PytestRuns
from tests.runner.report import report_results
from tests.runner.results import Results, digest_file
from tests.runner.tiers import ROOT, TIMES, area_of, read_files, read_table, select_tier, write_files

RESULTS = ROOT / "build/test-results"
"""Each kind of run has a file there, so that it can resume after runs of other kinds."""


def prepare_runs(kind: str, *options: str, resumes: bool = False) -> PytestRuns:
    folder = RESULTS / "prove" if PROVES else RESULTS
    results = Results(folder / f"{kind}.jsonl")
    if not resumes:
        results.clear()
    return PytestRuns(results, git_history.describe_commit(ROOT), options, ROOT)


def run_fastest(_: argparse.Namespace) -> bool:
    quick = select_tier("quick", read_files())
    files = [file for file in quick if area_of(file.name) in ("unit", "properties", "tidy")]
    return prepare_runs("partial/check", "--quick", "-m", "not process and not slow").run_in_turn(files)


def run_quick(_: argparse.Namespace) -> bool:
    files = select_tier("quick", read_files())
    runs = prepare_runs("quick", "--quick")
    is_well = runs.run_side_by_side(files)
    return report_results(files, runs.results.read(), is_well=is_well)


def run_tier(asked: argparse.Namespace) -> bool:
    if asked.area:
        files = [file for file in read_files() if area_of(file.name) == asked.area]
    else:
        files = select_tier(asked.command, read_files())
    runs = prepare_runs(asked.area or asked.command, resumes=asked.resume)
    digests = {file.name: digest_file(ROOT / "tests" / file.name) for file in files}
    passed = {name: result for name, result in runs.results.read_passed().items() if result.digest == digests.get(name)}
    runs.results.keep_only(passed.values())
    left = [file for file in files if file.name not in passed]
    print(f"Running {len(left)} of {len(files)} test files. After a failure or an interruption, add RESUME=1.")
    is_well = runs.run_in_turn(left)
    return report_results(files, runs.results.read(), is_well=is_well)


def run_within_time(asked: argparse.Namespace) -> bool:
    files = select_tier("system", read_files())
    changed_paths = git_history.list_changed_paths(ROOT, asked.base)
    return run_ci(prepare_runs("ci"), files, changed_paths, asked.seconds)


def record_times(_: argparse.Namespace) -> bool:
    measured = {}
    for path in sorted(RESULTS.glob("*.jsonl"), key=lambda path: path.stat().st_mtime):
        passed = Results(path).read_passed()
        measured |= {name: result for name, result in passed.items() if result.cpu_s is not None}
    if not measured:
        print("No times have been measured. Run the tests as root first.")
        return False
    recorded = read_table()
    files = []
    for file in read_files():
        if file.name in measured:
            result = measured[file.name]
            files.append(replace(file, cpu_s=round(result.cpu_s, 2), wall_s=round(result.wall_s, 1)))
        elif file.name in recorded:
            files.append(file)
    write_files(files)
    print(f"Recorded the times of {len(measured)} files in {TIMES.relative_to(ROOT)}.")
    return True


def build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m tests.runner.run_tests", description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("check", help="the tests of `make check`").set_defaults(run=run_fastest)
    commands.add_parser("quick", help="the tests of `make test`").set_defaults(run=run_quick)
    areas = sorted({area_of(file.name) for file in read_files()})
    for name, text in (("system", "the tests of `make test-system`"), ("all", "both tiers")):
        tier = commands.add_parser(name, help=text)
        tier.add_argument("--area", choices=areas, help="all tests of this area instead, whatever their tier")
        tier.add_argument("--resume", action="store_true", help="leave out the files that the last such run has passed")
        tier.set_defaults(run=run_tier)
    ci = commands.add_parser("ci", help="the system tests of our promises, and as many others as fit")
    ci.add_argument("--seconds", type=float, required=True, help="the time that is left")
    ci.add_argument("--base", default="", help="the commit before the change")
    ci.set_defaults(run=run_within_time)
    commands.add_parser("record", help="copy the latest times to tests/times.csv").set_defaults(run=record_times)
    return parser


def main() -> int:
    asked = build_parser().parse_args()
    for number in (signal.SIGTERM, signal.SIGHUP):  # pytest has its own session, and would run on
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, signal.default_int_handler)
    try:
        return 0 if asked.run(asked) else 1
    except KeyboardInterrupt:
        return 130


if __name__ == "__main__":
    sys.exit(main())
