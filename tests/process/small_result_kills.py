"""Four real sites that run a job with 4 bits in both directions and two ranges, and die at chosen steps of it."""

import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
from daemon_cluster import Daemon, check_not_failed, make_cluster, running, scratch, start_together, wait_for
from plain_rounds import CODE, MOMENTUM, RATE, SHAPE, STEPS, PlainRounds
from rounds_check import evidence, problems
from safetensors.numpy import load_file

MODEL_BYTES = 8 * SHAPE[0] * SHAPE[1]
KEYS = {
    "name": "kills",
    "code": "main.py",
    "dataset": "rows",
    "round_steps": STEPS,
    "batch": 2,
    "update_bits": 4,
    "result_bits": 4,
    "ranges": 2,
    "outer": "nesterov",
    "outer_rate": RATE,
    "outer_momentum": MOMENTUM,
}
ALIKE_SHARE_MIN = 0.97
"""Of the values of ``rough``. Float32 rounds a few the other way, whereas a wrong update changes most."""


class Fleet:
    """The sites ``s1`` to ``s4``, and their one job."""

    def __init__(self, folder: Path) -> None:
        self.plan = folder / "plan"
        self.plan.mkdir()
        self.sites = [Daemon(folder, f"s{number}") for number in range(1, 5)]
        self.identities: dict[str, str] = {}
        self.job, self.rounds = "", 0
        make_cluster(self.sites)
        for number, site in enumerate(self.sites, 1):
            (path := site.folder / "rows.csv").write_text("site,row\n" + "".join(f"{number},{n}\n" for n in range(99)))
            site.configure(f'[datasets.rows]\npath = "{path}"\ncode = "signers"\n')
            site.script = (str(Path(__file__).with_name("dying_site.py")), str(self.plan))
            site.program = site.program and (site.program[0], *site.script)

    @property
    def living(self) -> list[Daemon]:
        return [site for site in self.sites if site.process and site.process.poll() is None]

    def start(self, *sites: Daemon) -> None:
        start_together(*sites)
        self.identities |= {site.name: site.get("/1/status")["site"] for site in sites}

    def submit(self, rounds: int, held: Sequence[int] = (), source: str = CODE, **keys: object) -> None:
        """No site trains the rounds ``held`` before ``release``."""
        for round_ in held:
            (self.plan / f"{round_} held").touch()
        folder, keys = self.sites[0].folder, KEYS | keys | {"rounds": rounds}
        (folder / "main.py").write_text(source)
        (folder / "job.toml").write_text("".join(f"{key} = {json.dumps(value)}\n" for key, value in keys.items()))
        self.job, self.rounds = self.sites[0].json("job", "submit", str(folder / "job.toml"))["id"], rounds

    def release(self, round_: int) -> None:
        (self.plan / f"{round_} held").unlink()

    def show(self, site: Daemon) -> dict[str, Any]:
        check_not_failed(shown := site.get(f"/1/jobs/{self.job}"))
        return shown

    def wait_for_round(self, round_: int) -> None:
        """Wait until all living sites know that it is committed."""

        def is_known() -> bool:
            rows = [site.listed_job(self.job) for site in self.living]
            for row in rows:
                check_not_failed(row)
            return all(row["round"] >= round_ for row in rows)

        wait_for(is_known, 90, f"round {round_} is committed", self.sites)

    def wait_for_parameters(self, site: Daemon, round_: int) -> None:
        """Wait until the site has computed those of that round."""
        wait_for(
            lambda: any(note["round"] == round_ for note in self.notes("computed", site)),
            90,
            f"{site.name} computes round {round_}",
            self.sites,
        )

    def run_until_death(self, round_: int, step: str) -> Daemon:
        """Release a round in which a site dies at a step, as ``dying_site`` names it; return that site."""
        (self.plan / f"{round_} {step}").touch()
        children = {site.name: site.children() for site in self.sites}
        self.release(round_)
        wait_for(lambda: len(self.living) < len(self.sites), 90, f"in round {round_}, the {step}", self.sites)
        (victim,) = (site for site in self.sites if site not in self.living)
        victim.process, victim._orphans = None, children[victim.name]  # they hold its ports until they have ended
        return victim

    def notes(self, kind: str, site: Daemon | None = None) -> list[dict[str, Any]]:
        """Return what a site, or all, have noted."""
        notes = map(json.loads, (self.plan / "notes").read_text().splitlines())
        return [n for n in notes if n["kind"] == kind and (site is None or n["site"] == self.identities[site.name])]

    def fetched_in_full(self, site: Daemon) -> set[int]:
        """Return the rounds whose parameters or state of the optimizer the site has fetched."""
        rounds = {note[key]: note["round"] for note in self.notes("computed") for key in ("parameters", "state")}
        return {rounds[note["blob"]] for note in self.notes("fetched", site) if note["blob"] in rounds}

    def finish(self, restored: Daemon | None = None) -> list[dict[str, Any]]:
        """Wait for the end, check that all sites agree, and return the rounds. All but ``restored`` pass an audit."""

        def is_over(site: Daemon) -> bool:
            shown, audit = self.show(site), site.get(f"/1/jobs/{self.job}/audit")["rows"]
            is_whole = shown["state"] == "finished" and len(shown["rounds_done"]) == self.rounds
            return is_whole and all(row["standing"] != "open" for row in audit)

        wait_for(lambda: all(map(is_over, self.sites)), 150, "finished everywhere", self.sites)
        for site in self.sites:
            site.cli("job", "audit", self.job, ok=site is not restored)
            assert "Traceback" not in site.log(), site.log()
            assert "has computed other parameters" not in site.log(), site.log()
        found = [self.show(site)["rounds_done"] for site in self.sites]
        assert len({tuple(row["parameters"] for row in rounds) for rounds in found}) == 1
        return found[0]

    def check_with_numpy(self, rounds: Sequence[dict[str, Any]]) -> None:
        """Check each round's parameters."""
        plain = PlainRounds((self.plan / rounds[0]["parameters"]).stat().st_size)
        for row in rounds:
            expected = plain.commit(row["round"], [int(update["name"][1:]) for update in row["counted"]])
            found = load_file(self.plan / row["parameters"])
            np.testing.assert_allclose(found["exact"], expected["exact"], atol=1e-4, err_msg=f"round {row['round']}")
            alike = np.isclose(found["rough"], expected["rough"], atol=1e-3).mean()
            assert alike >= ALIKE_SHARE_MIN, f"round {row['round']}"

    def check_result(self, site: Daemon, file: str, parameters: str, *flags: str) -> None:
        """Check that ``job result`` writes these parameters into this file."""
        folder = site.folder / f"result-{parameters}"
        site.cli("job", "result", self.job, "--out", str(folder), *flags)
        np.testing.assert_equal(load_file(folder / file), load_file(self.plan / parameters))

    def check_databases(self) -> None:
        """Stop the sites, and check that no update is lost or counted twice."""
        for site in self.sites:
            site.stop()
        books = [evidence(site, self.identities[site.name], self.job) for site in self.sites]
        assert problems(books, self.rounds) == []


@contextmanager
def four_sites(started: int = 4) -> Iterator[Fleet]:
    """The first ``started`` of them run."""
    with scratch() as folder:
        fleet = Fleet(folder)
        with running(*fleet.sites):
            fleet.start(*fleet.sites[:started])
            yield fleet
