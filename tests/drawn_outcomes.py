"""Pushes drawn pipelines, with whichever versions of the libraries this process has.

python -m tests.drawn_outcomes check FIRST COUNT    prints the outcomes for each library as JSON
python -m tests.drawn_outcomes save FOLDER          writes a file of each library, with unseen rows and their answers
"""

import json
import sys
from itertools import count
from pathlib import Path

import pandas as pd
import skops.io

from agent.features.tables.workers.samples import take_sample
from agent.foundation.errors import UsageError
from tests.drawn_pipelines import BOOSTERS, draw
from tests.served_tables import ask_library, check_answers, list_records, push

LIBRARIES = ("sklearn", *BOOSTERS)


def find_outcome(seed, library=None):
    """Return onnx, library, refused or differs, and the reason."""
    drawn = draw(seed, library)
    try:
        served = push(drawn.model, rows=drawn.shown, columns=[*drawn.requests])
    except UsageError as error:
        return "refused", f"seed {seed}: {error}"
    try:
        expected = ask_library(drawn.model, drawn.unseen)
        check_answers(served.ask(drawn.requests), expected)
        # From the records, since pandas would write a float32 with fewer digits.
        csv = pd.DataFrame(list_records(drawn.requests)).to_csv(index=False)
        check_answers(served.ask(csv.encode()), expected)
    except (AssertionError, UsageError, ValueError) as error:
        return "differs", f"seed {seed}: {error}"
    assert not served.trusted, f"the libraries' own parts need no approval: {served.trusted}"
    return served.decision.runtime, served.reason


def save_drawn(library, folder):
    """Save the first pipeline of scikit-learn, or the first booster that its own format holds completely."""
    for seed in count():
        drawn = draw(seed, library)
        model = drawn.model
        if library == "sklearn" and hasattr(model, "steps"):
            skops.io.dump(model, folder / "sklearn.model")
            break
        if type(model).__name__.endswith("Regressor") and library != "sklearn" and getattr(model, "missing", 0) != -999:
            getattr(model, "booster_", model).save_model(str(folder / f"{library}.model"))
            break
    (folder / f"{library}.rows").write_text(take_sample(drawn.shown, model.predict(drawn.shown)).write())
    unseen = {"records": list_records(drawn.requests), "expected": ask_library(model, drawn.unseen)}
    (folder / f"{library}.json").write_text(json.dumps(unseen))


if __name__ == "__main__":
    if sys.argv[1] == "save":
        for name in LIBRARIES:
            save_drawn(name, Path(sys.argv[2]))
    else:
        seeds = range(int(sys.argv[2]), int(sys.argv[2]) + int(sys.argv[3]))
        outcomes = [find_outcome(seed, LIBRARIES[seed % len(LIBRARIES)]) for seed in seeds]
        sys.stdout.write("\n" + json.dumps(outcomes))
