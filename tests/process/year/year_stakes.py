"""What a site stands to lose with its disk, and what must not come back with its backup.

The test remembers all of it by itself, and asks the recovered site only as its applications and its operator would.
"""

import csv
import json
import threading
from collections import Counter
from contextlib import contextmanager, suppress
from http.client import HTTPException
from pathlib import Path
from tempfile import TemporaryDirectory

import year_checks as checks
import year_observations as observed
from daemon_cluster import wait_for
from year_fleet import CLASSES, Fleet, YearSite
from year_traffic import infer
from year_violations import Violations

from agent.foundation.errors import AtollError

TOKEN_PAUSE_S = 0.02
BUDGET_PAUSE_S = 0.25
EXPORT_PAUSE_S = 1.0
"""Each export is a command."""


class Stakes:
    """Those of one site, through all its recoveries."""

    def __init__(self, fleet: Fleet, site: YearSite) -> None:
        self._fleet, self._site = fleet, site
        self._has_data = site in fleet.with_data
        self._round = 0
        self.tokens: dict[str, str] = {}
        self.revoked: dict[str, str] = {}
        self.labels: dict[str, str] = {}
        """By person."""
        self.erased: set[str] = set()
        self.backed_up: dict = {}
        self.audit: list[dict] = []
        self.spent_at_backup = 0.0
        self.looks: Counter[str] = Counter()
        """How often the site has answered ``watched``."""

    def _name(self, fate: str) -> str:
        return f"{self._site.name}-{self._round}-{fate}"

    def add_before_backup(self) -> None:
        """Add three tokens and three persons: one stays, one will go at this site, and one in the whole fleet."""
        fleet, site = self._fleet, self._site
        self._round += 1
        for fate in ("kept", "local", "fleet"):
            name = self._name(fate)
            words = "app", "token", "create", name, "--scope=infer:*", "--json"
            created = fleet.as_admin(*words, "--fleet") if fate == "fleet" else site.cli(*words).stdout
            token = self.tokens[name] = json.loads(created)["token"]
            wait_for(lambda token=token: infer(site, "scale", token)[0] == 200, 60, f"the token {name} works")
            if self._has_data:
                self._label(f"person-{name}")
        wait_for(lambda: self._export_labels() == self.labels, 60, "the site has the labels")
        self.backed_up = self._read_records()
        self.audit = observed.audit_entries(site)
        self.spent_at_backup = observed.charges(site).get("epsilon", 0.0)

    def _label(self, person: str) -> None:
        fleet, site = self._fleet, self._site
        number = fleet.count("labelled requests")
        headers = {"Atoll-Request-Id": f"visit-{number}", "Atoll-Person": person}
        assert infer(site, "triage", fleet.token, number, headers)[0] == 200
        self.labels[person] = fleet.rng.choice(CLASSES)
        feedback = {"id": f"visit-{number}", "label": self.labels[person]}
        status, answer = site.ask("/v2/models/triage/feedback", fleet.token, feedback)
        assert status == 200, answer

    def revoke_and_erase(self) -> None:
        """The last backup still has these tokens and persons."""
        for fate, run, options in (("local", self._site.cli, ()), ("fleet", self._fleet.as_admin, ("--fleet",))):
            name = self._name(fate)
            run("app", "token", "revoke", name, *options)
            self.revoked[name] = self.tokens.pop(name)
            if self._has_data:
                person = f"person-{name}"
                residency = ["--residency=DE"] if options else []  # the hub has no data set that would tell it
                run("dataset", "forget", "triage", "--person", person, *options, *residency)
                del self.labels[person]
                self.erased.add(person)

    def list_accepted(self):
        """Yield the revoked tokens that the site takes."""
        revoked = self.revoked | {admin["name"]: admin["token"] for admin in self._fleet.admins[:-1]}
        for name, token in revoked.items():
            yield from checks.accepted_token(name, infer(self._site, "scale", token)[0])
            self.looks["tries of revoked tokens"] += 1

    def list_lost(self):
        """Yield what the last backup had, and the site lacks."""
        site = self._site
        statuses = {name: infer(site, "scale", token)[0] for name, token in self.tokens.items()}
        yield from checks.lost_items(dict.fromkeys(self.tokens, 200), statuses)
        yield from checks.lost_items(self.backed_up, self._read_records())
        yield from checks.lost_items(self.labels, self._export_labels() or {})
        yield from checks.lost_former_entries(self.audit, observed.former_audit_entries(site))

    def list_returned(self):
        """Yield the erased persons whose key is in any file of the site."""
        for path in self._site.state_dir.rglob("*"):
            with suppress(FileNotFoundError):
                if path.is_file():
                    content = path.read_bytes().decode("latin-1")
                    yield from (f"{text} in {path}" for text in checks.returned_persons(self.erased, content))

    def _read_records(self) -> dict:
        fleet, site = self._fleet, self._site
        found = {f"code {row['digest']}": "approved" for row in site.get("/1/code")["code"] if row["approved_at"]}
        for model in ("central", "far"):
            found[f"model {model}"] = infer(site, model, fleet.token)[1]["outputs"][0]["data"]
        return found

    def _export_labels(self) -> dict[str, str] | None:
        """Return None while the site hands out no samples."""
        if not self._has_data:
            return {}
        with TemporaryDirectory(dir=self._site.folder) as parent:
            folder = Path(parent, "export")
            done = self._site.cli("dataset", "export", "triage", str(folder), "--labelled", ok=False)
            if done.returncode or not (folder / "labelled.csv").exists():
                return None
            rows = csv.DictReader((folder / "labelled.csv").read_text().splitlines())
            origins = map(json.loads, (folder / "provenance.log").read_text().splitlines())
            return {origin["keys"]["persons"][0]: row["label"] for origin, row in zip(origins, rows, strict=True)}

    @contextmanager
    def watched(self, violations: Violations):
        """Try the revoked tokens, read the budget and export the samples throughout the block."""
        site, ended, found = self._site, threading.Event(), set()
        check = f"the recovery of {site.name}"
        before = observed.budgets(site)

        def try_tokens():
            found.update(self.list_accepted())

        def read_budgets():
            found.update(checks.grown_budgets(before, observed.budgets(site)))
            self.looks["readings of budgets"] += len(before)

        def export_samples():
            if site.process and (labels := self._export_labels()):
                found.update(checks.returned_persons(self.erased, labels))
                self.looks["exports of samples"] += 1

        def repeat(task, pause_s):
            with violations.collecting(check):
                while not ended.wait(pause_s):
                    with suppress(OSError, HTTPException, AtollError):  # the site is down
                        task()
                task()

        tasks = (try_tokens, TOKEN_PAUSE_S), (read_budgets, BUDGET_PAUSE_S), (export_samples, EXPORT_PAUSE_S)
        threads = [threading.Thread(target=repeat, args=task) for task in tasks]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            ended.set()
            for thread in threads:
                thread.join()
            violations.add(check, sorted(found))
