"""Three shops count generated visitors whose true number is known.

The video comes as a recorder's clips, which wait for the model. A busy machine therefore changes no figure.
"""

import csv
import json
import random
import shutil
import urllib.request
from datetime import datetime, timedelta
from zoneinfo import ZoneInfo

import av
import numpy as np
import pytest
from daemon_cluster import that_met, wait_for
from stream_sites import apply_stream, push_code, row_of, table, wait_for_row

from agent.client import Client
from agent.wire.questions import COUNTS

pytestmark = [pytest.mark.process, pytest.mark.system, pytest.mark.timeout(900)]

PLACES = {"berlin": "DE", "mumbai": "IN", "pokhara": "NP"}
ZONES = {"berlin": "Europe/Berlin", "mumbai": "Asia/Kolkata", "pokhara": "Asia/Kathmandu"}
FPS, CLIP_S, WIDTH, HEIGHT, LANE = 5, 40, 192, 160, 40
TILL = 0.55 * WIDTH, 0.85 * WIDTH
STARTS_S = (-40, 0, 7200)
"""Of the clips, from a local midnight. The camera is dead between the last two."""
SHAPES = """lines.entrance = [[0.3, 0], [0.3, 1]]
zones.till = [[0.55, 0], [0.85, 0], [0.85, 1], [0.55, 1]]
inside.entrance = "left"
stay_s_max.till = 5
"""
DETECTOR = """
import time
import numpy as np
from PIL.Image import Image

def answer(image: Image) -> list:
    time.sleep({pause_s})
    bright, found = np.asarray(image.convert("L")) > {level}, []
    for top in range(6, image.height, 40):
        for left, right in np.flatnonzero(np.diff(bright[top + 14], prepend=False, append=False)).reshape(-1, 2):
            box = dict(xmin=int(left), ymin=top, xmax=int(right), ymax=top + 28)
            found.append(dict(label="person", score={level} / 160, box=box))
    return found
"""


def film(path, seed):
    """Write a clip, and return each visitor's places. Some wait at the till, and some turn round there."""
    rng, walks = random.Random(seed), []
    pictures = np.full((CLIP_S * FPS, HEIGHT, WIDTH, 3), 40, np.uint8)
    for top in range(6, HEIGHT, LANE):
        frame = rng.randrange(2, 8)
        while True:
            walk = [*range(-6, WIDTH + 12, rng.randint(8, 11))][:: rng.choice((1, -1, -1))]
            till = min(range(len(walk)), key=lambda step, walk=walk: abs(walk[step] - sum(TILL) / 2))
            waits, turns = (
                walk[:till] + [walk[till]] * 30 + walk[till:],
                walk[:till] + [walk[till]] * 3 + walk[till::-1],
            )
            walk = rng.choice((walk, walk, walk, walk, waits, turns))
            if frame + len(walk) > len(pictures) - 12:
                break
            for step, x in enumerate(walk):
                pictures[frame + step, top : top + 28, max(0, x - 6) : x + 6] = 220
            walks.append(walk)
            frame += len(walk) + rng.randrange(3, 8)
    with av.open(path, "w") as video:
        stream = video.add_stream("h264", FPS, {"preset": "ultrafast"}, width=WIDTH, height=HEIGHT)
        for picture in pictures:
            video.mux(stream.encode(av.VideoFrame.from_ndarray(picture)))
        video.mux(stream.encode())
    return walks


def crossings(walks, sign):
    return sum(int((np.diff(np.sign(np.array(walk) - 0.3 * WIDTH)) == 2 * sign).sum()) for walk in walks)


def stays_s(walks):
    return [sum(TILL[0] < x < TILL[1] for x in walk) / FPS for walk in walks]


def configure(shop):
    (shop.folder / "clips").mkdir()
    shop.configure(
        table("serving.code", allowed="signers", processes=1)
        + table("maintenance", time_zone=ZONES[shop.name])
        + table("sources.door", url=shop.folder / "clips", residency=[*{PLACES[shop.name], "DE"}])
        + SHAPES
    )


class Chain:
    def __init__(self, shops):
        self.shops, self.hub, self.walks = shops, shops[0], {shop.name: [] for shop in shops}
        self.day = datetime.now(ZoneInfo("UTC")).date() - timedelta(3)
        self.days = "--since", str(self.day - timedelta(1)), "--until", str(self.day)

    def midnight(self, shop):
        return datetime(*self.day.timetuple()[:3], tzinfo=ZoneInfo(ZONES[shop.name])).timestamp()

    def record(self, start_s):
        for shop in self.shops:
            name = f"{datetime.fromtimestamp(self.midnight(shop) + start_s, ZoneInfo('UTC')):%Y%m%dT%H%M%SZ}.mp4"
            self.walks[shop.name].append(film(shop.folder / name, f"{shop.name} {start_s}"))
            (shop.folder / name).rename(shop.folder / "clips" / name)

    def rows(self, shop, name, by="day"):
        wanted = {"since": self.days[1], "until": self.days[3], "by": by}
        found = shop.admin.ask_fleet([shop.name], COUNTS, wanted).answers[shop.name]
        return [row for row in found["rows"] if row["name"] == name]

    def wait_until_seen(self, shop, seen_s):
        def has_seen():
            assert sum(row["seen_s"] for row in self.rows(shop, "till")) >= seen_s, row_of(shop, "visitors", "door")
            return True

        wait_for(has_seen, 120, f"{shop.name} has seen {seen_s} s", [shop])


@pytest.fixture(scope="module")
def chain():
    with that_met(PLACES, configure) as shops:
        chain, (hub, killed, stopped) = Chain(shops), shops
        chain.record(STARTS_S[0])
        chain.record(STARTS_S[1])
        push_code(hub, "people", DETECTOR.format(level=120, pause_s=0.01), "--everywhere", "--no-check")
        apply_stream(hub, "visitors", source="door", model="people", events="tracks", motion=False)
        for shop, end in ((killed, killed.crash), (stopped, stopped.stop)):
            chain.wait_until_seen(shop, 10)
            end()
        chain.while_off = hub.cli("stream", "counts", "--fleet", "--csv", ok=False)
        killed.start()
        stopped.start()
        wait_for(lambda: all(len(shop.alive()) == 3 for shop in shops), 120, "the shops meet again", shops)
        push_code(hub, "people", DETECTOR.format(level=140, pause_s=0), "--everywhere", "--no-check")
        wait_for(lambda: all(shop.model("people", "2")["state"] == "ready" for shop in shops), 120, "version 2", shops)
        chain.record(STARTS_S[2])
        for shop in shops:
            chain.wait_until_seen(shop, 3 * CLIP_S - 1)
            wait_for_row(shop, "visitors", "door", lambda row: row["version"] == "2")
        yield chain


def test_the_totals_of_three_shops_are_within_two_percent_across_a_kill_a_restart_and_a_new_version(chain):
    text = chain.hub.cli("stream", "counts", "visitors", "--fleet", "--csv", *chain.days).stdout
    rows = {(row["site"], row["day"], row["name"]): row for row in csv.DictReader(text.splitlines())}
    assert len(rows) == 12
    for shop, clips in chain.walks.items():
        for day, walks in zip(chain.days[1::2], (clips[0], clips[1] + clips[2]), strict=True):
            door, till = rows[shop, day, "entrance"], rows[shop, day, "till"]
            counted = [int(row[key]) for row in (door, till) for key in ("in", "out")]
            truth = [crossings(walks, -1), crossings(walks, 1), len(walks), len(walks)]
            assert counted == pytest.approx(truth, rel=0.02), (shop, day)
            assert float(till["spent_s"]) == pytest.approx(sum(stays_s(walks)), rel=0.02), (shop, day)


def test_the_python_client_has_the_totals_by_local_hour(chain):
    totals = Client(chain.hub.config).counts(by="hour", fleet=True, since=chain.days[1], until=chain.days[3])
    for shop in chain.shops:
        seen = totals[(totals["site"] == shop.name) & (totals["name"] == "entrance")].dropna(subset="in")
        assert seen["in"].sum() == sum(row["in"] for row in chain.rows(shop, "entrance"))
        assert seen["hour"].tolist()[:2] == [23, 0]


def test_hours_without_video_are_gaps_and_not_zero(chain):
    for shop in chain.shops:
        midnight, hours = chain.midnight(shop), chain.rows(shop, "entrance", "hour")
        hours = {datetime.fromisoformat(row["start"]).timestamp() - midnight: row for row in hours}
        assert [start for start, row in hours.items() if row["in"] is not None] == [-3600, 0, 7200]
        assert hours[0]["gaps"] == [[midnight + CLIP_S, midnight + 3600]]
        assert hours[3600]["blind_s"] == 3600


def test_shops_that_are_off_are_named_in_the_file_and_fail_the_command(chain):
    states = {row["site"]: row["state"] for row in csv.DictReader(chain.while_off.stdout.splitlines())}
    assert states == {"berlin": "blind", "mumbai": "no answer", "pokhara": "no answer"}
    assert chain.while_off.returncode == 1


def test_totals_stay_within_their_residency(chain):
    done = chain.shops[1].cli("stream", "counts", "--fleet", "--json", *chain.days, ok=False)
    assert (done.returncode, "INCOMPLETE" in done.stderr) == (1, True)
    sites = json.loads(done.stdout)["sites"]
    assert [(len(site["rows"]), site["withheld"]) for site in sites] == [(0, ["door"]), (4, []), (0, ["door"])]
    assert chain.shops[1].cli("stream", "counts", "--fleet", *chain.days, ok=False).stdout.count("withheld") == 2


def test_each_long_stay_is_an_event(chain):
    count = wait_for_row(chain.hub, "visitors", "door", lambda row: row["analysed"] > 3 * CLIP_S * FPS - 5)["events"]
    events = chain.hub.cli("stream", "watch", "visitors", "--after", "0", "--count", str(count), "--json").stdout
    assert events.count("overstayed") == sum(stay > 5 for clip in chain.walks["berlin"] for stay in stays_s(clip)) > 0


def test_the_metrics_show_a_day_without_video_as_blind(chain):
    with urllib.request.urlopen(f"http://{chain.hub.http}/metrics", timeout=60) as response:
        metrics = response.read().decode()
    assert 'atoll_stream_blind_today_seconds{stream="visitors",source="door",kind="line",name="entrance"}' in metrics
    assert "atoll_stream_in_today" not in metrics


def test_a_restored_shop_has_its_totals(chain):
    shop, before = chain.hub, chain.rows(chain.hub, "entrance")
    backup = str(shop.folder / "backup"), "--passphrase-file", str(shop.folder / "passphrase")
    shop.cli("backup", *backup)
    shop.crash()
    shutil.rmtree(shop.state_dir)
    shop.cli("restore", *backup)
    assert chain.rows(shop.start().wait_ready(60), "entrance") == before
