"""A standing job learns iced coils from the log, and keeps the supplier's alarm for warm air, with no manual step."""

import numpy as np
import pandas as pd
import pytest
import xgboost
from daemon_cluster import that_met, wait_for
from learning.test_failures_process import HOURS, Stores
from streams.stream_sites import apply_stream, table, wait_for_row

from agent.client import Client
from tests.mosquitto import Mosquitto

pytestmark = [pytest.mark.process, pytest.mark.timeout(900)]

JOB = """
name = "m"
recipe = "trees"
dataset = "d"
publish = "m"
rounds = 8
learning_rate = 0.6
seed = 1
sites_min = 1
classes = { label = ["ok", "failing"] }
repeat = { labels_new = 100, hours_min = 24 }
trees = { target = "label", features = ["air", "coil"], depth = 2, leaf_rows_min = 2 }
"""
READINGS = [(0, 0), (0, -10), (12, 0)]


def push_supplier_model(site):
    is_warm = np.arange(400) >= 300
    readings = pd.DataFrame(np.random.default_rng(0).normal(0, 1, (400, 2)), columns=["air", "coil"])
    readings.air += 12 * is_warm
    model = xgboost.XGBClassifier(n_estimators=5, max_depth=2, n_jobs=1).fit(readings, is_warm)
    model.save_model(file := site.folder / "supplier.json")
    site.cli("model", "push", str(file), "--name", "m", "--classes", "ok,failing", "--missing=nan")


def test_a_retrained_version_keeps_the_alarm_of_the_first_and_is_accepted_by_itself(tmp_path):
    with Mosquitto(tmp_path) as broker:

        def configure(site):
            source = table("sources.rooms", url=broker.url("north/+"), device="topic[1]", time="time")
            site.configure(source + table("datasets.d", collect="m", feedback_days=30, silence="ok", trees=["*"]))

        with that_met({"north": "DE"}, configure) as (site,):
            push_supplier_model(site)
            rollout = table("deployment.m.rollout", better_on="d", metric="f1", observe_s=1, waves=[100])
            site.cli("apply", "-", "--yes", text=table("deployment.m", version="1") + rollout)
            apply_stream(site, "condition", source="rooms", model="m", events="all")
            wait_for_row(site, "condition", "rooms", lambda row: row["state"] == "running")
            stores = Stores(broker, [site])
            stores.wait(site, lambda row: row["serving"], "the data set collects")

            stores.play("ice", failures=6)
            (job := tmp_path / "job.toml").write_text(JOB)
            site.cli("job", "submit", str(job))
            row = stores.wait(site, lambda row: row["comparisons"], "the candidate")
            candidate = f"m:{row['comparisons'][0]['version']}"
            for _ in range(2):
                stores.play("ice", failures=10)
            row = stores.wait(site, lambda row: row["serving"] == [candidate], "the switch")

            assert "person" not in row["comparisons"][0]["reason"]
            assert row["labelled"] == 3 * HOURS
            client = Client(site.config, quiet=True)
            wait_for(lambda: client.ask(candidate, {"air": 0, "coil": 0}), 30, "the gateway has switched too", [site])
            answers = [client.ask(candidate, {"air": air, "coil": coil}) for air, coil in READINGS]
            assert [answer["class"] for answer in answers] == ["ok", "failing", "failing"]
