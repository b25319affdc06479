"""A core, two hubs and two towers serve three applications while demand moves, a server fails and a hub dies."""

import argparse
import statistics
import sys
import time
import tomllib
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TypeVar

HERE = Path(__file__).resolve().parent
sys.path.insert(1, str(HERE.parent))

try:
    from clients import Clients
    from local_fleet import Failed, Fleet, say, step, until
    from model_server import MODEL_NAME, ModelServer, run_model_server
    from pictures import load_pictures, write_dataset
    from records import GROUPS, Record, answers_to, target_differences, usage_differences

    from agent.client import Client
except ModuleNotFoundError as error:
    sys.exit(f"{error}: install Atoll with the extras train, language and examples; see README.md")

LARGER_MODEL = "HuggingFaceTB/SmolLM2-360M-Instruct"
SMALL_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
APPLICATIONS = tomllib.loads((HERE / "fleet.toml").read_text())["application"]
TARGETS_MS = {name: terms["answer_ms"] for name, terms in APPLICATIONS.items() if "answer_ms" in terms}
FIRST_LABELS = 100
NO_ROOM_FOR_MODELS = "[serving]\nsessions_bytes = 100_000\n"
REPORT_PATIENCE_S = 60  # a report may lack the last few seconds

T = TypeVar("T")


class Story:
    clients: Clients

    def __init__(self, fleet: Fleet, server: ModelServer) -> None:
        self.fleet = fleet
        self.server = server
        self.core = fleet.site("core")
        self.admin = Client(self.core.config, quiet=True)
        self.training_pictures, self.unseen_pictures = load_pictures()

    def start_sites(self) -> None:
        step("A core, and a hub and a tower in each of two regions; the western tower has no room for models")
        write_dataset(self.training_pictures.first(FIRST_LABELS), self.core.path("/srv/scans"))
        core = (HERE / "core.toml").read_text().replace("localhost", self.core.host)
        self.fleet.add("core", core, region="centre", tier="core")
        for region in ("east", "west"):
            hub = self.fleet.site(f"hub-{region}")
            settings = (HERE / "hub.toml").read_text().replace("https://hub.example.org:8000", hub.url)
            self.fleet.add(hub.name, settings, region=region, tier="regional")
        tower = (HERE / "tower.toml").read_text()
        self.fleet.add("tower-east", tower, region="east")
        self.fleet.add("tower-west", tower + NO_ROOM_FOR_MODELS, region="west")

    def publish(self) -> None:
        step(f"The core trains a first model on {FIRST_LABELS} pictures, and publishes two language models")
        job = self.admin.submit(HERE / "first_job.toml", wait=False)
        self.core.atoll("model", "push", MODEL_NAME, "--upstream", "rack", "--name", "chat")
        self.core.atoll(
            "model", "push", f"hf:{SMALL_MODEL}", "--name", "chat-small", "--tiers", "regional", "--no-check"
        )
        results = job.wait().download(self.core.path("/srv/results"))
        self.core.atoll("model", "push", results / "model.onnx", "--name", "digits")
        step("Three applications get their terms and tokens")
        self.core.atoll("apply", HERE / "fleet.toml", "--yes")
        tokens = {name: self.admin.run("app token create", name, fleet=True)["token"] for name in APPLICATIONS}
        self.clients = Clients(tokens, self.unseen_pictures)
        tower = self.fleet.site("tower-east")
        for name, terms in APPLICATIONS.items():
            until(f"the tower can serve {name}", partial(self.clients.is_available, tower, name, terms["models"][0]))

    def serve_the_east(self) -> None:
        step("Morning: all requests arrive in the east, and the tower there takes the model for pictures")
        self.wait_for_answer("scanner", "from tower-east", lambda record: record.served_by == "tower-east")
        self.core.atoll("model", "status", "digits", check=False)

    def roll_out(self) -> None:
        step(f"The core trains on {len(self.training_pictures.digits):,} pictures, and the result rolls out in waves")
        write_dataset(self.training_pictures, self.core.path("/srv/scans"))
        self.core.atoll("job", "submit", HERE / "job.toml", "--watch")
        self.wait_for_answer("scanner", "from the new version", lambda record: record.version != "1")
        self.wait_until("the rollout has ended", self.has_rolled_out)
        self.core.atoll("rollout", "status", "digits", check=False)

    def fall_quiet(self) -> None:
        step("Noon: the east falls quiet, and its tower gives up the model")
        self.wait_until("tower-east gives up its copy", lambda: "tower-east" not in self.sites_with("digits", "ready"))
        say(f"The model is now at: {', '.join(self.sites_with('digits', 'ready'))}")

    def serve_the_west(self) -> None:
        step("Evening: demand moves west, where the hub takes the model for its small tower")
        self.wait_for_answer("scanner", "from hub-west", lambda record: record.served_by == "hub-west")
        self.core.atoll("model", "status", "digits", check=False)

    def break_the_server(self) -> None:
        step("The core's model server slows down, and then fails every request; the hubs' small model takes over")
        self.server.delay_s = TARGETS_MS["helpdesk"] / 1000 + 1
        self.wait_for_answer("helpdesk", "too late", lambda record: record.delay_ms > 0)
        self.server.is_broken = True
        self.wait_for_answer("helpdesk", "from the fallback", lambda record: record.is_fallback)
        self.wait_until("the core reports the failure", lambda: "core" in self.sites_with("chat", "failing"))
        self.core.atoll("model", "status", "chat", check=False)

    def kill_a_hub(self) -> None:
        step("The western hub dies, and other sites take its work")
        hub = self.fleet.site("hub-west")
        hub.kill()
        digit = self.clients.scan_on_the_road(hub, self.fleet.site("hub-east"))
        say(f"A van's scanner, which is set up for hub-west, goes to hub-east and reads a {digit}.")
        self.wait_for_answer("scanner", "from another site", lambda record: record.served_by != hub.name)
        self.wait_for_answer("helpdesk", "from hub-east", lambda record: record.served_by == "hub-east")
        self.wait_until("the core misses the hub", lambda: hub.name not in self.fleet.alive())
        self.core.atoll("members")

    def repair(self) -> None:
        step("The server and the hub are repaired")
        self.server.delay_s = 0
        self.server.is_broken = False
        self.fleet.site("hub-west").start()
        self.wait_for_answer("helpdesk", "from the larger model", lambda record: not record.is_fallback)

    def check_reports(self) -> None:
        step("The usage report and the latency targets, beside the clients' own records")
        give_up_at = time.monotonic() + REPORT_PATIENCE_S
        while (differences := self.compare_report()) and time.monotonic() < give_up_at:
            time.sleep(2)
        self.core.atoll("usage", "--since", "yesterday", "--by", "application", check=False)
        show_records(self.clients.records)
        if differences:
            raise Failed("the report disagrees with the clients:\n" + "\n".join(differences))
        say(f"The report agrees with the clients' records of all {len(self.clients.records):,} requests.")

    def compare_report(self) -> list[str]:
        report = self.admin.run("usage", since="yesterday", by=GROUPS, check=False)
        if not report["is_complete"]:
            return [f"it is incomplete: {report['unanswered']} {report['problems']}"]
        differences = [*usage_differences(self.clients.records, report["rows"])]
        for application, target_ms in TARGETS_MS.items():
            differences += target_differences(self.clients.records, report["rows"], application, target_ms)
        return differences

    def has_rolled_out(self) -> bool:
        rollouts = self.admin.run("rollout status", "digits", check=False)["rollouts"]
        return any(rollout["established"] == rollout["version"] != "1" for rollout in rollouts)

    def sites_with(self, model: str, state: str) -> list[str]:
        rows = self.admin.run("model status", model, check=False)["sites"]
        return [row["site"] for row in rows if row["state"] == state]

    def wait_until(self, what: str, look: Callable[[], T]) -> T:
        """Like `until`, but a failed request ends the run at once."""

        def look_while_clients_run() -> T:
            self.clients.raise_failure()
            return look()

        return until(what, look_while_clients_run, every_s=1)

    def wait_for_answer(self, application: str, how: str, is_wanted: Callable[[Record], bool]) -> None:
        """Wait until the application gets such an answer, and show it."""
        earlier = len(self.clients.records)
        began_at = time.monotonic()

        def find_answer() -> Record | None:
            return next(filter(is_wanted, answers_to(application, self.clients.records[earlier:])), None)

        record = self.wait_until(f"{application} gets an answer {how}", find_answer)
        say(
            f"After {time.monotonic() - began_at:.0f} s, {application} gets an answer {how}"
            f" ({record.model} at {record.served_by}, {record.took_ms:,.0f} ms). {record.text}"
        )


def show_records(records: list[Record]) -> None:
    say("\nThe clients have recorded:")
    for application in APPLICATIONS:
        sent = sum(record.application == application for record in records)
        times_ms = [record.took_ms for record in answers_to(application, records)]
        line = f"{application}: {len(times_ms)} of {sent} answered, median {statistics.median(times_ms):,.0f} ms"
        if target_ms := TARGETS_MS.get(application):
            line += f", {sum(took_ms <= target_ms for took_ms in times_ms)} within {target_ms:,} ms"
        say(line)
    scans = answers_to("scanner", records)
    for version in dict.fromkeys(scan.version for scan in scans if scan.version):
        verdicts = [scan.is_correct for scan in scans if scan.version == version]
        say(f"digits:{version} has read {statistics.mean(verdicts):.0%} of {len(verdicts)} pictures correctly")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--short", action="store_true", help="the core's server also runs the small language model")
    parser.add_argument("--exit", action="store_true", help="stop the sites at the end")
    args = parser.parse_args()
    repository = SMALL_MODEL if args.short else LARGER_MODEL
    step(f"The core's model server loads {repository}")
    with Fleet() as fleet, run_model_server(fleet.site("core").host, repository) as server:
        story = Story(fleet, server)
        story.start_sites()
        story.publish()
        with story.clients.running(fleet.site("tower-east")):
            story.serve_the_east()
            story.roll_out()
        story.fall_quiet()
        with story.clients.running(fleet.site("tower-west")):
            story.serve_the_west()
            story.break_the_server()
            story.kill_a_hub()
            story.repair()
        story.check_reports()
        if not args.exit:
            fleet.keep_open(story.core)


if __name__ == "__main__":
    main()
