"""Two plants watch their reactors over MQTT, and learn from failures that are reported days later."""

import argparse
import shutil
import sys
from functools import partial
from importlib.util import find_spec
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path.insert(1, str(HERE.parent))

try:
    import machines
    import pandas as pd
    from local_fleet import Failed, Fleet, say, step, until

    from agent.client import Client
except ModuleNotFoundError as error:
    sys.exit(f"{error}: install Atoll with the extras tables and train; see README.md")

PLANTS = {"linz": "AT", "brno": "CZ"}
RECALL_GAIN_MIN = 0.15
FALSE_ALARMS_ADDED_MAX = 0.01  # of the normal readings


class Story:
    def __init__(self, fleet, runs, reactors):
        self.fleet, self.linz = fleet, fleet.site("linz")
        self.model, self.readings = machines.first_model(runs), machines.three_weeks(runs, reactors)
        self.readings["first"] = self.model.predict(self.readings[[*machines.SENSORS]]) == 1
        self.clients = {}

    def open_plants(self):
        step("Two plants start with their supplier's XGBoost file")
        for name, country in PLANTS.items():
            broker = f"{self.fleet.site(name).host}:{machines.BROKER_PORT}"
            settings = (HERE / "plant.toml").read_text().replace("localhost:1883", broker)
            self.clients[name] = Client(self.fleet.add(name, settings, jurisdiction=country).config, quiet=True)
        self.model.save_model(file := self.fleet.folder / "supplier.json")
        described = ("--classes", "ok,failing", "--missing=nan")
        self.linz.atoll("model", "push", file, "--name", "condition", *described, "--everywhere")
        self.linz.atoll("apply", HERE / "fleet.toml")
        self.until_all("watches", lambda name: self.stream(name).get("state") == "running" and self.learning(name))

    def first_week(self):
        step("Week 1: values are missing, brno is offline for ten hours, and two new kinds of failure occur")
        week = self.play(1)
        show(scores(week, "served"))
        if not week.served.equals(week["first"]):
            raise Failed("the plants do not answer as XGBoost does")
        step("At the end of the week, the maintenance logs arrive, and both plants train one forest")
        self.import_logs(week)
        self.linz.atoll("job", "submit", HERE / "job.toml")
        self.until_all("has a candidate", lambda name: self.learning(name)["comparisons"])

    def second_week(self):
        step("Week 2: the first model still serves, and a pressure sensor dies at linz")
        week = self.play(2)
        until("linz reports the sensor", lambda: "reactor-2" in self.stream("linz")["problem"])
        self.linz.atoll("stream", "list")
        step("With the next logs, each plant compares both versions on failures that neither has seen")
        self.import_logs(week)
        self.until_all("has compared them", partial(self.has_scored, week))
        step("Where these few cases prove nothing, the plant's manager looks at them, and decides")
        for name in PLANTS:
            self.review(name)
        self.until_all("serves the new version", self.has_switched)
        self.linz.atoll("learning", "status", "--fleet")

    def third_week(self):
        step("Week 3: the new version's events, beside what the first model says about the same readings")
        week = self.play(3)
        first, served = scores(week, "first"), scores(week, "served")
        show(pd.concat({"first model": first, "new version": served}))
        if (served.recall < first.recall + RECALL_GAIN_MIN).any():
            raise Failed("the new version does not find clearly more failures at each plant")
        if (served.false_alarms > first.false_alarms + FALSE_ALARMS_ADDED_MAX * first.normal).any():
            raise Failed("the new version raises too many false alarms")
        say("Both plants now find more failures, also of the kind that only the other one had seen.")

    def play(self, number):
        """Let the machines send a week's readings, and return these with the plants' answers."""
        so_far = self.readings[self.readings.week <= number]
        week = so_far[so_far.week == number]
        for name, readings in week.groupby("plant"):
            machines.send(readings, self.fleet.site(name).host)
        self.until_all("has answered", lambda name: len(self.events(name)) == sum(so_far.plant == name))
        self.until_all("has kept them", lambda name: self.learning(name)["waiting"] == sum(week.plant == name))
        events = pd.concat(map(self.events, PLANTS))
        week = week.merge(events, left_on=["plant", "device", "time"], right_on=["site", "device", "at"])
        return week.assign(served=week["class"] == "failing")

    def import_logs(self, week):
        options = "--all-as", "failing", "--complete-until", (week.time.max() + machines.HOUR).isoformat()
        for name, readings in week.groupby("plant"):
            site = self.fleet.site(name)
            machines.maintenance_log(readings).to_csv(log := site.path("/srv/repairs.csv"), index=False)
            say(log.read_text())
            site.atoll("dataset", "import-log", "machines", log, *options)

    def has_scored(self, week, name):
        """Whether the plant has run both versions on the week's readings, and has added the other plant's cases."""
        comparison = self.learning(name)["comparisons"][0]
        if comparison["verdict"] != "comparing":
            return True
        return comparison["labels"] == sum(week.plant == name) and "2 sites" in comparison["failures"]["summary"][-1]

    def review(self, name):
        """Play the manager, who accepts a candidate that finds more failures, and misses none that was found."""
        site = self.fleet.site(name)
        until(f"{name} has checked the alarms", lambda: not site.json("learning", "review", "machines")["is_checking"])
        review = site.json("learning", "review", "machines")
        if not review["comparison"]:
            say(f"{name} has decided by itself.")
            return
        site.atoll("learning", "review", "machines")
        if {dispute["outcome"] for dispute in review["disputes"] if dispute["label"] == "failing"} != {"win"}:
            raise Failed(f"the manager of {name} would not accept the new version")
        # The other plant's cases may complete the proof meanwhile, and then there is nothing left to accept.
        site.atoll("learning", "accept", "machines", review["comparison"]["version"], check=False)

    def has_switched(self, name):
        learning = self.learning(name)
        if (comparison := learning["comparisons"][0])["verdict"] == "not better":
            raise Failed(f"{name} keeps the first model: {comparison['reason']}")
        return learning["serving"] == [f"condition:{comparison['version']}"]

    def events(self, name):
        return self.clients[name].events("condition")

    def stream(self, name):
        return next(iter(self.clients[name].run("stream list")["sites"][0]["streams"]), {})

    def learning(self, name):
        return next(iter(self.clients[name].run("learning status", check=False)["datasets"]), {})

    def until_all(self, what, look):
        for name in PLANTS:
            until(f"{name} {what}", partial(look, name), every_s=2)


def scores(week, model):
    """Count each plant's readings by the truth and the model's alarm."""
    failing, alarm = week.fault > 0, week[model]
    counts = {"failing": failing, "found": failing & alarm, "normal": ~failing, "false_alarms": ~failing & alarm}
    table = pd.DataFrame(counts).groupby(week.plant).sum()
    table.insert(2, "recall", table.found / table.failing)
    return table


def show(table):
    say(table.to_string(float_format="{:.0%}".format, index_names=False))


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cache", type=Path, default=Path.home() / ".cache/atoll", help="keeps the downloaded data")
    parser.add_argument("--short", action="store_true", help="two reactors at each plant instead of four")
    parser.add_argument("--exit", action="store_true", help="stop the sites at the end")
    args = parser.parse_args()
    if not (mosquitto := shutil.which("mosquitto") or shutil.which("/usr/sbin/mosquitto")):
        parser.error("the MQTT broker is missing: run `apt install mosquitto`")
    if not find_spec("torch"):
        parser.error("the sites cannot train: install Atoll with the extra train")
    runs = machines.benchmark(args.cache)
    with Fleet() as fleet, machines.brokers(mosquitto, [*map(fleet.site, PLANTS)]):
        story = Story(fleet, runs, reactors=2 if args.short else 4)
        story.open_plants()
        story.first_week()
        story.second_week()
        story.third_week()
        if not args.exit:
            fleet.keep_open(story.linz)


if __name__ == "__main__":
    main()
