"""What a run prints at its end."""

from collections import Counter
from collections.abc import Mapping, Sequence

from tests.runner.results import FileResult
from tests.runner.tiers import RecordedFile


def print_files(title: str, files: Sequence[RecordedFile]) -> None:
    if files:
        print(f"{title} ({len(files)}):")
        for name in sorted(file.name for file in files):
            print(f"  tests/{name}")


def report_results(files: Sequence[RecordedFile], results: Mapping[str, FileResult], *, is_well: bool) -> bool:
    """Return True if each file has passed. ``is_well``: pytest has also found no fault outside of the tests."""
    missing = [file for file in files if file.name not in results]
    failed = [file for file in files if file.name in results and not results[file.name].has_passed]
    print_files("Not run to their end", missing)
    print_files("Failed", failed)
    if missing or failed or not is_well:
        print("Tests have failed; see pytest's summaries above.")
        return False
    commits = Counter(results[file.name].commit for file in files)
    for commit, count in commits.items():
        print(f"{count} test files have passed at {commit}.")
    return True
