"""A hub and three shops count visitors. One camera gets dark, one dies, and the hub is replaced."""

import argparse
import sys
from datetime import datetime, timedelta
from functools import partial
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path.insert(1, str(HERE.parent))

try:
    import pandas as pd
    from cameras import FIRST_HALF, SECOND_HALF, Camera
    from local_fleet import Failed, Fleet, say, step, until
    from teacher import write_teacher

    from agent.client import Client
except ModuleNotFoundError as error:
    sys.exit(f"{error}: install Atoll with the extras video, train and tables; see README.md")

DETECTOR = HERE.parent / "people/people.onnx"
VIDEOS = HERE.parents[1] / ".cache/cameras/vtest.avi", Path("/usr/share/doc/opencv-doc/examples/data/vtest.avi")
BRIGHT, DARK, DYING = "bonn", "kiel", "ulm"
NOW = datetime.now().astimezone().replace(minute=0, second=0, microsecond=0)
HOURS = [NOW - timedelta(hours=ago) for ago in (3, 2, 1)]
ERROR_MAX = 0.25  # of a shop's crossings in an hour, which are only 12 or 18
ASK_EVERY_S = 5  # each question starts a command, which takes processor time from the sites
TRAINING_S_MAX = 1500  # trainers give way to all other work on the machine


class Story:
    def __init__(self, fleet, video, shops, trainers):
        self.fleet, self.shops, self.trainers = fleet, shops, trainers
        self.cameras = {name: Camera(video, fleet.site(name).path("/srv/recorder/door")) for name in shops}
        self.hub = fleet.site("hub")

    def open_shops(self):
        step("A hub, and shops that accept no calls")
        self.fleet.add("hub", tier="core")
        # A minute of video has to give the samples of a day.
        settings = (HERE / "shop.toml").read_text().replace("samples_per_day = 200", "samples_per_day = 130_000")
        for name in self.shops:
            self.fleet.add(name, settings if name in self.trainers else settings.partition("[datasets")[0])
        teacher = write_teacher(DETECTOR, self.fleet.folder / "teacher.onnx")
        self.hub.atoll("model", "push", DETECTOR, "--name", "people", "--tiers", "edge")
        self.hub.atoll("model", "push", teacher, "--name", "teacher", "--tiers", "edge")
        self.hub.atoll("apply", HERE / "fleet.toml")

    def count(self):
        step(f"The shops count. At {HOURS[1]:%H:%M}, the light fails at {DARK}, and the camera of {DYING} dies")
        self.film(HOURS[0], FIRST_HALF, self.shops)
        self.cameras[DARK].light, self.cameras[DYING].is_dead = 0.3, True
        self.film(HOURS[1], FIRST_HALF, self.shops)
        show(self.compared())

    def learn(self):
        step(f"The teacher labels frames at {', '.join(self.trainers)}, and a job trains the detector on them")
        for name in self.trainers:
            until(f"the teacher is done at {name}", partial(self.is_labelled, name), every_s=ASK_EVERY_S)
        text = (HERE / "job.toml").read_text().replace("sites_min = 3", f"sites_min = {len(self.trainers)}")
        (file := self.fleet.folder / "job.toml").write_text(text.replace('"../', f'"{HERE.parent}/'))
        say("hub$ atoll job submit job.toml")
        submitted = self.hub.json("job", "submit", file)
        for name in self.trainers:
            self.fleet.site(name).atoll("code", "approve", submitted["code"])
        job = Client(self.hub.config, quiet=True).job(submitted["id"]).wait(TRAINING_S_MAX)
        say(job.metrics(by_site=True).to_string(float_format="{:.1f}".format))

    def compare(self):
        step(f"{DARK} compares both versions on its next recording, and takes the better one")
        until("it has the new version", lambda: self.learning(DARK)["comparisons"], every_s=ASK_EVERY_S)
        self.film(HOURS[1] + timedelta(minutes=10), FIRST_HALF, [DARK])
        try:
            until("it has switched", lambda: {*self.learning(DARK)["serving"]} - {"people:1"}, every_s=ASK_EVERY_S)
        finally:
            self.hub.atoll("learning", "status", "--fleet", check=False)

    def replace_the_hub(self):
        step("The hub is replaced while the shops go on counting")
        self.film(HOURS[2], SECOND_HALF, self.shops)  # the job has not seen this half
        old, self.hub = self.hub, self.fleet.add("hub-2", tier="core")
        root = "--root-key", self.fleet.root_key, "--passphrase-file", self.fleet.passphrase
        self.hub.atoll("issuer", "add", "hub-2", *root)
        self.hub.atoll("site", "retire", "hub", "--grace", "1s", "--admin-key", self.fleet.admin_key, *root)
        old.stop()

    def check(self):
        step("The new hub has all totals, and knows of the dead camera")
        rows = self.compared()
        show(rows)
        streams = self.hub.atoll("stream", "list", "--fleet", check=False)
        self.fleet.site(DARK).atoll("job", "list")
        is_dead = (rows.site == DYING) & (rows.hour >= HOURS[1])
        is_dark = (rows.site == DARK) & (rows.hour == HOURS[1])
        if set(rows[is_dead].state) != {"blind"} or streams.count("no new files") != 1:
            raise Failed("the dead camera was not reported")
        rows = rows[~is_dead & ~is_dark]
        errors = (rows["in"] - rows.true_in).abs() + (rows.out - rows.true_out).abs()
        crossings = rows.true_in + rows.true_out
        say(f"Apart from the dark hour and the dead camera: off by {errors.sum():.0f} of {crossings.sum()} crossings")
        if errors.isna().any() or (errors > ERROR_MAX * crossings).any():
            raise Failed(f"an hour is off by more than {ERROR_MAX:.0%}")

    def film(self, began, frames, shops):
        for name in shops:
            self.cameras[name].film(began, frames)

    def learning(self, shop):
        return self.fleet.site(shop).json("learning", "status", check=False)["datasets"][0]

    def is_labelled(self, shop):
        status = self.learning(shop)
        return 0 < status["labelled"] == status["samples"]

    def counts(self):
        """Return the fleet's totals by hour, once the shops have read all recordings."""
        client, counts = Client(self.hub.config), None

        def is_read():
            nonlocal counts
            counts = client.counts("visitors", by="hour", since="yesterday", fleet=True, partial=True)
            seen_s = counts.groupby("site").seen_s.sum()
            return all(seen_s.get(name, 0) >= camera.uploaded_s - 1 for name, camera in self.cameras.items())

        until("the shops have read their recordings", is_read, every_s=ASK_EVERY_S)
        return counts

    def compared(self):
        """Return the totals beside the true counts."""
        truth = pd.DataFrame(
            {"site": name, "hour": hour, "true_in": people["in"], "true_out": people["out"]}
            for name, camera in self.cameras.items()
            for hour, people in camera.truth.items()
        )
        counts = self.counts()
        counts["hour"] = counts.start.dt.tz_convert(NOW.tzinfo)
        return truth.merge(counts, "left")[["site", "hour", "in", "true_in", "out", "true_out", "seen_s", "state"]]


def show(rows):
    rows = rows.assign(hour=rows.hour.dt.strftime("%H:%M")).astype({"in": float, "out": float})
    say(rows.to_string(index=False, na_rep="-", float_format="{:.0f}".format))


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--video", type=Path, default=next(filter(Path.exists, VIDEOS), None), help="vtest.avi")
    parser.add_argument("--short", action="store_true", help="two shops, of which only the dark one trains")
    parser.add_argument("--exit", action="store_true", help="stop the sites at the end")
    args = parser.parse_args()
    if not (args.video and args.video.is_file()):
        parser.error("OpenCV's vtest.avi is missing: run `apt install opencv-doc`, or name it with --video")
    shops = [DARK, DYING] if args.short else [BRIGHT, DARK, DYING]
    with Fleet() as fleet:
        story = Story(fleet, args.video, shops, trainers=[DARK] if args.short else shops)
        story.open_shops()
        story.count()
        story.learn()
        story.compare()
        story.replace_the_hub()
        story.check()
        if not args.exit:
            fleet.keep_open(story.hub)


if __name__ == "__main__":
    main()
