"""Runs a job's ``load`` again and again from a fresh module, to find out whether it computes across rows."""

import sys
from pathlib import Path

from agent.training.code_bundle import CodeBundle, words
from agent.training.trainer_messages import LoadCheckReply
from agent.workers.data.column_table import ColumnTable
from agent.workers.data.row_independence import check_rows
from agent.workers.job_code import JobCode
from agent.workers.seeding import seed_everything

GENERATORS = (
    "default_rng",
    "RandomState",
    "Random",
    "Generator",
    "manual_seed",
    "seed",
    "random_state",
)
"""Words in code that has random numbers of its own."""


def check_load(bundle: CodeBundle, folder: Path, table: ColumnTable) -> LoadCheckReply:
    """Check the bundle's ``load`` on this table; ``folder``: for its files.

    Raises:
        AttemptFailed: the code cannot be imported.
    """

    def load(sample: ColumnTable, seed: int) -> object:
        # A scaler that is fitted at the first call stays in one of the code's modules.
        for name, module in list(sys.modules.items()):
            if str(getattr(module, "__dict__", {}).get("__file__")).startswith(f"{folder}/"):
                del sys.modules[name]
        seed_everything("load", seed)
        function = JobCode(bundle, folder).function("load")
        assert function is not None, "checked below"
        return function(sample)

    if JobCode(bundle, folder).function("load") is None:
        return LoadCheckReply("independent")
    known = words(bundle)
    return LoadCheckReply(
        check_rows(table, load, has_generator=any(one in known for one in GENERATORS))
    )
