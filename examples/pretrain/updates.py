"""Finds the steps of the committed updates in the sites' logs, which the recipe writes with `log_samples`."""

import json
from dataclasses import dataclass

from local_fleet import Failed


@dataclass
class Update:
    site: str
    steps: list[dict]
    """The lines of the log."""

    @property
    def samples(self):
        return sum(len(step["samples"]) for step in self.steps)

    @property
    def early_steps(self):
        """The steps that the site took before it had the last round's result."""
        return sum(step["is_early"] for step in self.steps)


def read_attempts(log):
    """Return the steps of each attempt. One that came too late, or began early and was dropped, is in no round."""
    attempts = []
    for step in (json.loads(line) for line in log.splitlines() if line.startswith('{"round"')):
        if step["batch"] == 0:
            attempts.append([])
        attempts[-1].append(step)
    return attempts


def committed(job, logs):
    """Return the updates of each round. `job`: from `atoll job show`. `logs`: by the names of the sites."""
    unused = {site: read_attempts(log) for site, log in logs.items()}

    def take(counted, round_):
        site = counted["name"]
        places = [place for place, steps in enumerate(unused[site]) if steps[0]["round"] == round_]
        if not places:
            raise Failed(f"the log of {site} lacks round {round_}; a site keeps only the end of a long log")
        passed, unused[site] = unused[site][: places[-1] + 1], unused[site][places[-1] + 1 :]
        update = Update(site, passed[-1])
        if update.samples != counted["samples"]:
            raise Failed(f"{site} has logged {update.samples} samples in round {round_}, not {counted['samples']}")
        return update

    return [[take(counted, done["round"]) for counted in done["counted"]] for done in job["rounds_done"]]
