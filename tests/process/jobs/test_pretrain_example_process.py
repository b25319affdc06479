"""A copy of examples/pretrain runs its story, and the samples that its training code has logged are counted.

Outside ``make prove`` it is too short to judge the losses.
"""

import json
import subprocess
import sys
import zlib
from collections import Counter
from statistics import median

import numpy as np
import pytest
from daemon_cluster import ROOT
from example_copies import copy_examples

from tests.effort import PROVES, only_first

EXCHANGES = {"overlap": (4, 4, 4, 0.2), "small": (4, 4, 4, 0.0), "plain": (32, 32, 1, 0.0)}


def steps_by_round(log):
    """Return a site's last attempt at each round; earlier ones, such as dropped early attempts, do not count."""
    rounds = {}
    for step in (json.loads(line) for line in log.read_text().splitlines() if line.startswith('{"round"')):
        rounds[step["round"]] = [*rounds[step["round"]], step] if step["batch"] else [step]
    return rounds


@pytest.mark.process
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("exchange", only_first(1, EXCHANGES))
def test_four_unequal_sites_use_each_sample_once_in_an_epoch(tmp_path, exchange):
    forked, logs = copy_examples(tmp_path, "pretrain"), tmp_path / "logs"
    with (tmp_path / "local_fleet.py").open("a") as local_fleet:
        local_fleet.write(f"ATOLL = {str(with_transformers(forked))!r}\n")
    options = ["--exchange", exchange, "--logs", logs, *(() if PROVES else ("--short",))]
    command = [forked, tmp_path / "pretrain/run.py", *options]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    sys.stdout.write(done.stdout)
    assert done.returncode == 0, done.stderr[-4000:]

    job = json.loads((logs / "job.json").read_text())
    assert (job["update_bits"], job["result_bits"], job["ranges"], job["overlap"]) == EXCHANGES[exchange]
    rounds = job["rounds_done"]
    logged = {log.stem: steps_by_round(log) for log in logs.glob("*.log")}
    rows, used = np.load(logs / "corpus/train/tokens.npy").astype(np.int32), Counter()
    early_steps, progress_errors = 0, []
    for committed in rounds:
        share_done = used.total() / (2 * len(rows))
        for update in committed["counted"]:
            steps = logged[update["name"]][committed["round"]]
            assert sum(len(step["samples"]) for step in steps) == update["samples"]
            assert all(zlib.crc32(rows[step["samples"]].tobytes()) == step["crc32"] for step in steps)
            progress_errors.append(abs(steps[0]["progress"] - share_done))
            early = [step["batch"] for step in steps if step["is_early"]]
            assert early == list(range(len(early))), "the result comes once"
            early_steps += len(early)
            used.update(sample for step in steps for sample in step["samples"])
    assert used == dict.fromkeys(range(len(rows)), 2), "the job has two epochs"
    # An early attempt cannot know which updates the round before it will count.
    round_share = max(sum(update["samples"] for update in done["counted"]) for done in rounds) / used.total()
    assert max(progress_errors) <= (round_share if exchange == "overlap" else 0.01)
    assert median(progress_errors) <= 0.001
    assert bool(early_steps) == (exchange == "overlap")
    assert max(site[1][-1]["progress"] for site in logged.values() if 1 in site) > 0.001, "also in the first round"
    assert len({committed["epoch"] for committed in rounds}) > 1, "another aggregator has taken over"
    assert len({update["name"] for committed in rounds for update in committed["counted"]}) == 4


def with_transformers(atoll):
    """Return a copy of the program whose sites load transformers before they fork trainers."""
    script = atoll.with_name("atoll-with-transformers")
    preload = f'[ "$1" = run ] && set -- {ROOT}/tests/process/with_transformers.py "$@"\nexec '
    script.write_text(atoll.read_text().replace("exec ", preload))
    script.chmod(0o755)
    return script
