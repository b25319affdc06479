"""Real sites describe their data together: on the command line, in a browser, and for a job's code.

Berlin and Paris accept no connections, so they reach each other through a relay. Paris keeps its statistics in France.
Oslo runs an earlier release.
"""

import base64
import json
import re
import runpy
from collections.abc import Iterator
from pathlib import Path

import aiohttp
import numpy as np
import onnxruntime
import pytest
from chromium import FRAMES, Chromium
from daemon_cluster import ROOT, Daemon, has_finished, that_met, wait_for
from released_sites import released_program
from safetensors.numpy import load_file

from agent.drivers.system import keystore
from agent.drivers.system.clock import wall_s
from agent.foundation.errors import Refused
from agent.logic.identity.certificates import key_id
from agent.wire.statistics_messages import signed_text
from tests.table_files import write_csv

pytestmark = [pytest.mark.process, pytest.mark.timeout(600)]

PLACES = {"hub": "DE", "berlin": "DE", "paris": "FR", "oslo": "NO"}
ROWS = {"hub": 400, "berlin": 250, "paris": 150, "oslo": 100}
PAGE = (ROOT / "docs/train/statistics.md").read_text()
SOURCE = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)[0]
JOB = re.findall(r"```toml\n(name.*?)```", PAGE, re.DOTALL)[0] + "rounds = 2\nepochs = 5\nlearning_rate = 0.5\n"


def visits(name: str) -> dict:
    """Each site has patients of other ages."""
    rows = ROWS[name]
    rng = np.random.default_rng(rows)
    age, bmi = rng.normal(40 + rows / 15, 12, rows).round(), rng.normal(27, 4, rows).round(1)
    return {
        "age": age,
        "bmi": np.where(rng.random(rows) < 0.05, np.nan, bmi),
        "target": (age > 60).astype(int),
        "seen": np.datetime64("2023-01-13") + rng.integers(0, 700, rows).astype("timedelta64[D]"),
        "ward": rng.choice(["north", "south", "<b>east</b>"], rows),
        "hiv": rng.integers(0, 2, rows),
    }


def pooled(*names: str) -> dict:
    tables = list(map(visits, names))
    return {name: np.concatenate([table[name] for table in tables]) for name in tables[0]}


def bind(site: Daemon, hub: Daemon) -> None:
    seeds = f'[discovery]\nmdns = false\nseeds = ["{hub.host}:7411"]\n'
    hidden = "[network]\ninbound = false\n"
    path = write_csv(site.folder / "visits.csv", visits(site.name))
    (damaged := site.folder / "damaged.csv").write_text('a,b\n1,2\n"Anna Secret,3,4\n' * 20)
    settings = f'[datasets.visits]\npath = "{path}"\ncode = "signers"\n'
    if site.name == "oslo":
        site.program = released_program(site.folder / "released")
    else:
        settings += 'statistics = ["age", "bmi", "target", "seen", "ward"]\n'
        columns = '["age"]' if site.name == "paris" else '["age", "bmi"]'
        seeds += f'[datasets.floored]\npath = "{path}"\nstatistics = {columns}\nprivacy = {{ secure_sum = true }}\n'
    settings += {
        "hub": f'[datasets.private]\npath = "{path}"\n',
        "berlin": f'[datasets.private]\npath = "{damaged}"\nstatistics = ["*"]\n{hidden}',
        "paris": f'residency = ["FR"]\n[datasets.private]\npath = "{path}.gone"\nstatistics = ["*"]\n{hidden}',
    }.get(site.name, "")
    site.configure(settings + seeds)


@pytest.fixture(scope="module")
def sites() -> Iterator[list[Daemon]]:
    made: list[Daemon] = []

    def add(site: Daemon) -> None:
        made.append(site)
        bind(site, made[0])

    with that_met(PLACES, add) as sites:
        yield sites


def audited(site: Daemon) -> dict:
    return site.get("/1/audit/flows", what="statistics of visits")


def test_a_submitter_gets_the_statistics_of_the_pooled_rows(sites: list[Daemon]) -> None:
    hub, berlin, paris, _ = sites
    key = str(paris.folder / "anna.key")
    public = re.findall("[0-9a-f]{64}", paris.cli("admin", "key", "--out", key).stdout)[0]
    words = ("dataset", "describe", "visits", "--admin-key", key, "--classes", "ward=north,Anna")
    assert "not signed by an admin or a submitter" in paris.cli(*words, ok=False).stderr
    hub.cli("submitter", "add", "anna", public)

    def answer() -> dict | None:
        found = json.loads(paris.cli(*words, "--json", ok=False).stdout or "{}")
        return found if found.get("sites") == ["berlin", "hub", "paris"] else None

    found = wait_for(answer, 200, "all know the key", sites)
    true, columns = pooled("hub", "berlin", "paris"), found["columns"]
    assert (found["rows"], found["labels"]) == (800, [["FR"]])
    assert found["left_out"] == [{"site": "oslo", "why": "it runs an older version of Atoll; upgrade it"}]
    assert [*columns] == ["age", "bmi", "seen", "target", "ward"]
    for name in ("age", "bmi"):
        values = true[name][~np.isnan(true[name])]
        assert columns[name]["missing"] == 800 - len(values)
        assert columns[name]["mean"] == pytest.approx(values.mean(), rel=1e-6)
        assert columns[name]["deviation"] == pytest.approx(values.std(ddof=1), rel=1e-6)
        assert columns[name]["median"] == np.quantile(values, 0.5, method="inverted_cdf")
    assert columns["ward"]["classes"] == {"north": (true["ward"] == "north").sum(), "Anna": None}

    (flow,) = audited(berlin)["flows"]
    assert (flow["site"], flow["jurisdiction"]) == ("paris", "FR")
    (line,) = berlin.json("audit", "report")["rows"]
    assert (line["kind"], line["bytes"]) == ("statistics", flow["bytes"])
    assert flow["bytes"] > 1000
    entries = (base64.b64decode(row["entry"]) for row in berlin.get("/1/audit/entries")["rows"])
    log = b"".join(entries)
    assert b"asked by anna: 250 rows, 5 columns: age, bmi, seen, target, ward" in log
    assert b"asked by anna: sum 3 of 3, masked among 3 sites" in log


def test_a_data_set_that_demands_secure_sums_is_described_with_three_sites(sites: list[Daemon]):
    found = sites[0].json("dataset", "describe", "floored")
    assert (found["rows"], found["sites"]) == (800, ["berlin", "hub", "paris"])
    ages = pooled("hub", "berlin", "paris")["age"]
    assert found["columns"]["age"]["mean"] == pytest.approx(ages.mean())
    assert [*found["columns"]] == ["age"], "bmi is allowed at two sites only"
    assert "only its column 'bmi'" in found["left_out"][0]["why"]


def test_a_label_keeps_the_statistics_in_its_country(sites: list[Daemon]) -> None:
    hub, _, paris, _ = sites
    done = hub.cli("dataset", "describe", "visits", "--columns", "age,hiv", "--classes", "target=0,1")
    assert "visits: 650 rows at 2 sites (berlin, hub)" in done.stdout
    assert re.search(rf"\n  1 +{pooled('hub', 'berlin')['target'].sum()}  ", done.stdout)
    assert "left out: paris: its statistics may be in FR only" in done.stderr
    assert "no site has or allows the columns hiv" in done.stderr
    (refused,) = wait_for(lambda: audited(paris)["refused"], 60, "the refusal is logged", sites)
    assert refused["who"] == "site hub"
    assert {flow["site"] for flow in audited(paris)["flows"]} == {"paris"}


def test_statistics_are_off_by_default_and_an_error_tells_no_cell(sites: list[Daemon]) -> None:
    done = sites[0].cli("dataset", "describe", "private", ok=False)
    assert (done.returncode, done.stdout) == (1, "")
    assert 'hub: its operator can allow it with statistics = ["*"]' in done.stderr
    assert "berlin: the site's dataset cannot be read" in done.stderr
    assert "paris: the file or directory of its dataset is missing" in done.stderr
    assert "Secret" not in done.stderr + sites[1].log()


@pytest.mark.parametrize("wrong", [{"site": "00" * 32}, {"at": 1e9}], ids=["site", "time"])
def test_a_signature_is_of_no_use_elsewhere_or_later(sites: list[Daemon], wrong: dict) -> None:
    hub = sites[0]
    key = keystore.load_admin(hub.identity_dir / "admin.key")
    right = {"dataset": "visits", "site": hub.get("/1/status")["site"], "at": wall_s()}
    text = json.dumps(right | wrong)
    proof = {"author": key_id(key.public_key()), "signature": key.sign(signed_text(text))}
    with pytest.raises(Refused, match=r"another site|an hour"):
        hub.admin.post("/1/statistics", {"request": text} | {k: v.hex() for k, v in proof.items()})


LATE_READS = """
const send = fetch, held = [];
window.fetch = async (path, options) => {
  if (path === "1/privacy" && !held.isOver) await new Promise((go) => held.push(go));
  const response = await send(path, options);
  if (options.method === "DELETE") (held.isOver = true), held.forEach((go) => go());
  return response;
}; 0
"""
"""Lets reads of the ledgers reach the site only after the sign-out, as on a busy machine."""


async def test_the_web_ui_plots_each_column(sites: list[Daemon], tmp_path: Path) -> None:
    url, true = sites[0].json("ui")["url"], pooled("hub", "berlin")
    fetch = runpy.run_path(str(ROOT / "packaging/fetch_axe.py"))
    fetch["main"]()
    async with aiohttp.ClientSession() as http:
        browser = await Chromium.start(http, tmp_path)
        try:
            await browser.show(1280, 1000)
            await browser.go(url)
            await browser.until("!!document.querySelector('nav a')")
            await browser.run(LATE_READS)
            await browser.click("nav [href='#/datasets']")
            await browser.click("#dataset")
            await browser.press("visits", "Enter")
            await browser.until("document.querySelectorAll('.histogram').length === 4")
            # The site's own key has signed that. Now the browser signs.
            await browser.click("#sign-out")
            await browser.choose_file("#key", sites[0].identity_dir / "admin.key")
            await browser.until("/visits.*paris/.test(document.querySelector('.dataset-names tbody').textContent)")
            await browser.click(".dataset-names [title=visits]")
            await browser.click("input[name=ward]")
            await browser.press("north, <b>east</b>", "Enter")
            await browser.until("document.querySelectorAll('.bars li').length === 3")
            text = await browser.run("document.querySelector('main').innerText")
            assert "650 rows at 2 sites" in text
            assert "paris: its statistics may be in FR only" in text
            assert f"\t{true['age'].mean():.4g}\t" in text
            assert re.search(rf"<b>east</b>\s+{(true['ward'] == '<b>east</b>').sum()}\s", text)
            bars = "[...document.querySelectorAll('[aria-label$=target] rect')].map((one) => one.getBBox().height)"
            low, high = await browser.run(bars)
            assert high / (low + high) == pytest.approx(true["target"].mean(), rel=1e-4)
            await browser.run(f"{fetch['OUT'].read_text()}; 0")
            for width in (1280, 360):
                await browser.show(width, 1000, is_dark=width == 360)
                await browser.run(FRAMES)
                await browser.picture(tmp_path / f"{width}.png")
                assert await browser.run("axe.run().then((found) => found.violations)") == []
                assert await browser.run("document.documentElement.scrollWidth") <= width
            assert browser.errors == []
        finally:
            await browser.close()


def test_all_sites_and_the_exported_model_standardize_alike(sites: list[Daemon]) -> None:
    """With the code of the manual. Oslo contributes no statistics, but trains with them."""
    hub, berlin, _, _ = sites
    (hub.folder / "model.py").write_text(SOURCE)
    (job_file := hub.folder / "job.toml").write_text(f"{JOB}sites_min = 3\n")
    done = hub.cli("job", "submit", str(job_file), "--json")
    assert "paris: its statistics may be in FR only" in done.stderr
    job = json.loads(done.stdout)
    wait_for(lambda: has_finished(hub.get(f"/1/jobs/{job['id']}")), 400, "it ends", sites)
    hub.cli("job", "result", job["id"], "--out", str(out := hub.folder / "out"), timeout_s=300)

    true, weights = pooled("hub", "berlin"), load_file(out / "final.safetensors")
    features = np.stack([true["age"], true["bmi"]], 1)
    centered = features - np.nanmean(features, 0)
    standardized = np.nan_to_num(centered / np.nanstd(features, 0, ddof=1))
    session = onnxruntime.InferenceSession(out / "model.onnx")
    (logits,) = session.run(None, {session.get_inputs()[0].name: features.astype("f4")})
    expected = standardized @ weights["linear.weight"].T + weights["linear.bias"]
    np.testing.assert_allclose(logits, expected, atol=1e-4)
    assert hub.get(f"/1/jobs/{job['id']}")["final"]["accuracy"] > 0.9

    # The data grow and a site goes away, but the code that operators have approved stays the same.
    write_csv(hub.folder / "visits.csv", pooled("hub", "oslo"))
    berlin.stop()
    again = hub.json("job", "submit", str(job_file))
    assert again["code"] == job["code"]
    hub.cli("job", "cancel", again["id"])
    (hub.folder / "model.statistics.json").unlink()
    job_file.write_text(JOB.replace('"bmi"]', '"bmi", "hiv"]'))
    done = hub.cli("job", "submit", str(job_file), ok=False)
    assert re.search("left out: berlin: it (is offline|does not respond)", done.stderr)
    assert "there are no statistics of the columns hiv" in done.stderr


def test_a_trial_gets_the_statistics_of_its_sample(sites: list[Daemon], tmp_path: Path) -> None:
    paris = sites[2]
    (tmp_path / "model.py").write_text(f"{SOURCE}\nprint('mean age', Model().mean[0].item())\n")
    (job_file := tmp_path / "job.toml").write_text(JOB)
    data = str(paris.folder / "visits.csv")
    done = paris.cli("job", "try", str(job_file), "--data", data, "--rounds", "1", timeout_s=300)
    mean = float(re.findall(r"mean age (\S+)", done.stderr)[0])
    assert mean == pytest.approx(visits("paris")["age"].mean())
    assert "WARNING" not in done.stdout
