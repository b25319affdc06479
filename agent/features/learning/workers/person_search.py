"""Counts a person's rows in the operator's own table, for ``atoll dataset forget``.

Standard input is a JSON object with the arguments of ``search``; every user could read a key on a command line. For
each key, the output has ``rows`` and ``is_complete``, and ``similar`` if other spellings of it occur. The process fails
if the table cannot be read.
"""

import json
import sys
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from agent.drivers.datasets.data_format_detection import paths_read
from agent.logic.bundles.persons import compared_key, loose_forms
from agent.workers.data.local_data import GroupColumnUnsuitable, read_persons
from agent.workers.sandbox.sandbox import confine


def search(path: str, query: str, column: str, keys: Sequence[str], similar: str = "") -> list[dict[str, object]]:
    """Return the number of each person's rows, or None without the column, and whether no other line can be theirs."""
    try:
        persons, has_skipped = read_persons(Path(path), query, column)
    except GroupColumnUnsuitable:
        return [{"rows": None, "is_complete": False} for _ in keys]
    counts = Counter(person for person in persons if person)
    is_complete = all(persons) and not has_skipped
    spellings: dict[str, set[str]] = {form: set() for key in keys for form in loose_forms(key)}
    for person in counts:
        for form in loose_forms(person) & spellings.keys():
            spellings[form].add(person)

    results: list[dict[str, object]] = []
    for key in map(compared_key, keys):
        others = {person for form in loose_forms(key) for person in spellings.get(form, ())} - {key}
        other_rows = sum(counts[person] for person in others)
        # Finding nothing counts as proof of an erasure, so MRN8 must not pass while the table has MRN-008.
        if other_rows and not similar:
            results.append({"rows": counts[key], "is_complete": False, "similar": other_rows})
        else:
            results.append(
                {"rows": counts[key] + (other_rows if similar == "erase" else 0), "is_complete": is_complete}
            )
    return results


def main() -> None:
    """Print the outcome."""
    order = json.load(sys.stdin)
    confine(read=paths_read(Path(order["path"])))
    json.dump(search(**order), sys.stdout)


if __name__ == "__main__":
    main()
