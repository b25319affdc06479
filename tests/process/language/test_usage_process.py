"""The report of usage equals what OpenAI's client has counted, on three sites with the real llama-server."""

import csv
import json
import shutil
import urllib.error
import urllib.request
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import aiohttp
import openai
import pytest
from chromium import Chromium
from daemon_cluster import ROOT, that_met, token_for, wait_for

from agent.client import Client
from agent.features.applications.drivers.usage_store import UsageStore
from agent.foundation.errors import Refused, Unreachable
from tests.llama_cpp_programs import program
from tests.unit.workers.tiny_gguf_models import generator

pytestmark = [pytest.mark.process, pytest.mark.timeout(600)]

APPLICATIONS = "[application.shop]\nfirst_token_ms = 600000\n[application.bank]\nanswer_ms = 1\n"
LIMIT_PROBLEMS = """import(new URL('limits.js', document.querySelector('script[type=module]').src))
    .then((limits) => limits.problemsText(%s))"""
FIGURES = ("requests", "prompt_tokens", "answer_tokens")
TENSORS = json.dumps({"inputs": [{"name": "x", "datatype": "FP32", "shape": [1, 2], "data": [1, 2]}]}).encode()


def configure(site):
    site.configure(f'[serving]\nthreads = 1\nworkers = 1\n[serving.llama_server]\nprogram = "{program()}"')


def report(site, *options):
    done = site.cli("usage", "--since", "yesterday", "--json", *options, ok=False)
    assert done.stdout, done.stderr
    found = json.loads(done.stdout)
    assert done.returncode == (0 if found["is_complete"] else 1)
    return found


def completed(rows):
    rows = [row for row in rows if (row["model"], row["outcome"]) == ("gemma", "completed")]
    return {row["application"]: {name: int(row[name]) for name in FIGURES} for row in rows}


def missing(found):
    return {site: group["reason"] for group in found["unanswered"] for site in group["sites"]}


def heads_at(site):
    with closing(UsageStore(site.state_dir / "usage.db")) as store:
        return set(store.list_heads())


class Fleet:
    """The hub and the core serve the model; the tower, which is abroad, only forwards."""

    def __init__(self, sites, folder):
        self.sites = sites
        self.hub, self.core, self.tower = sites
        self.counted = defaultdict(Counter)
        hub = self.hub
        (folder / "applications.toml").write_text(APPLICATIONS)
        hub.cli("apply", str(folder / "applications.toml"), "--yes")
        options = ("--fleet", "--scope", "infer:*")
        self.tokens = {name: hub.json("app", "token", "create", name, *options)["token"] for name in ("shop", "bank")}
        hub.cli("model", "push", str(generator(folder / "gemma.gguf")), "--name", "gemma", "--sites", "hub,core")
        hub.cli("model", "push", str(ROOT / "examples/double.onnx"), "--name", "double", "--sites", "hub")
        for site in sites:
            wait_for(lambda site=site: self.request(site, "models/gemma/ready"), 90, of=sites)

    def request(self, site, path, body=None, **headers):
        headers = {"Authorization": f"Bearer {self.tokens['bank']}", **headers}
        try:
            with urllib.request.urlopen(urllib.request.Request(f"http://{site.http}/v2/{path}", body, headers)):
                return True
        except urllib.error.HTTPError as error:
            error.close()
            return False

    def client(self, site, name):
        return openai.OpenAI(base_url=f"http://{site.http}/v1", api_key=self.tokens[name], max_retries=8)

    def chat(self, site):
        """Send whole and streamed chats of both applications at once, and count them as their clients do."""
        for name in self.tokens:
            with self.client(site, name) as client, ThreadPoolExecutor(4) as threads:
                for usage in threads.map(ask, [client] * 4, range(4)):
                    self.counted[name].update(
                        requests=1, prompt_tokens=usage.prompt_tokens, answer_tokens=usage.completion_tokens
                    )

    def wait_for_all(self):
        wait_for(lambda: all(len(site.alive()) == 3 for site in self.sites), 60, of=self.sites)


def ask(client, number):
    question = {"model": "gemma", "messages": [{"role": "user", "content": "Hi " * (1 + number)}], "max_tokens": 9}
    if number % 2:
        return client.chat.completions.create(**question).usage
    *_, last = client.chat.completions.create(**question, stream=True, stream_options={"include_usage": True})
    return last.usage


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    with that_met({"hub": "DE", "core": "DE", "tower": "FR"}, configure) as sites:
        fleet = Fleet(sites, tmp_path_factory.mktemp("usage"))
        for site in sites:
            fleet.chat(site)
        yield fleet


def test_the_report_equals_the_clients_count_across_a_restart_the_loss_of_a_server_and_its_restore(fleet, tmp_path):
    hub, core, tower = fleet.sites
    assert completed(report(tower)["rows"]) == fleet.counted
    (tmp_path / "passphrase").write_text("correct horse battery staple")
    backup = (str(tmp_path / "core.backup"), "--passphrase-file", str(tmp_path / "passphrase"))
    core.cli("backup", *backup)

    fleet.chat(core)
    fleet.chat(tower)
    tower.stop()
    tower.start().wait_ready()
    fleet.wait_for_all()
    found = report(hub)
    assert (completed(found["rows"]), found["is_complete"]) == (fleet.counted, True)

    own = {head for head in heads_at(core) if head.ledger.site_name == "core"}
    wait_for(lambda: own <= heads_at(hub), 60, "the hub has a copy", fleet.sites)
    assert "usage of applications" not in json.dumps(hub.get("/1/holdings", operation="retire"))
    core.crash()
    shutil.rmtree(core.state_dir)
    fleet.chat(tower)
    found = report(tower)
    assert completed(found["rows"]) == fleet.counted
    assert (missing(found), list(found["copied_until"])) == ({"core": "silent"}, ["core"])
    with pytest.raises(Unreachable, match="core"):
        Client(url=tower.http, token=fleet.tokens["shop"]).usage()

    core.cli("restore", *backup)
    assert heads_at(core)
    assert not own <= heads_at(core)
    core.start().wait_ready()
    fleet.wait_for_all()
    fleet.chat(core)
    rows = list(csv.DictReader(core.cli("usage", "--since", "yesterday", "--csv").stdout.splitlines()))
    assert completed(rows) == fleet.counted
    assert {(row["estimated_tokens"], row["unmeasured"]) for row in rows if row["outcome"] == "completed"} == {
        ("0", "0")
    }


def test_an_application_reads_only_its_own_usage(fleet):
    client = Client(url=fleet.tower.http, token=fleet.tokens["shop"])
    frame = client.usage(since="yesterday", by=["application", "model"])
    assert completed(frame.to_dict("records")) == {"shop": fleet.counted["shop"]}
    assert frame.attrs["targets"][0]["met"] == fleet.counted["shop"]["requests"]
    for other in ("bank", ""):
        with pytest.raises(Refused, match="only the usage of 'shop'"):
            client.usage(application=other)
    with pytest.raises(Refused, match="only an application's token"):
        Client(url=fleet.tower.http).usage()


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.filterwarnings("ignore:deprecated:DeprecationWarning")  # the client says so of completions
def test_every_choice_of_llama_server_is_billed(fleet, stream):
    def read_total():
        return Counter(completed(fleet.hub.get("/1/usage", application="bank")["rows"])["bank"])

    def bill(create, **question):
        before = read_total()
        list(create(model="gemma", max_tokens=8, stream=stream, extra_body={"ignore_eos": True}, **question))
        return read_total() - before

    with fleet.client(fleet.tower, "bank") as client:
        messages = [{"role": "user", "content": "Hi"}]
        single = bill(client.chat.completions.create, messages=messages)
        assert bill(client.chat.completions.create, messages=messages, n=3) == single + Counter(answer_tokens=16)
        single = bill(client.completions.create, prompt="Hi there")
        several = bill(client.completions.create, prompt=["Hi there"] * 3)
    assert several["answer_tokens"] == 24
    assert several["prompt_tokens"] == (3 * single["prompt_tokens"] if stream else single["prompt_tokens"] + 4)


def test_a_missed_target_is_reported_and_is_a_problem(fleet):
    assert "95 %, MISSED" in fleet.hub.cli("usage", "--since", "yesterday").stdout
    found = fleet.hub.cli("doctor", "--json", ok=False).stdout
    assert "application bank misses its latency target" in found


def test_forwarded_tensors_have_compute_time_and_a_replay_is_not_counted(fleet):
    tower = fleet.tower
    wait_for(lambda: fleet.request(tower, "models/double/ready"), 60, of=fleet.sites)
    for _ in range(2):
        assert fleet.request(tower, "models/double/infer", TENSORS, **{"Idempotency-Key": "once"})
    assert not fleet.request(tower, "models/double/infer", b"{}")
    good, bad = report(tower, "--model", "double", "--by", "site,served_by")["rows"]
    assert (good["site"], good["served_by"], good["outcome"], good["requests"]) == ("tower", "hub", "completed", 1)
    assert good["compute_s"] > 0
    assert (bad["outcome"], bad["requests"], bad["target_missed"]) == ("invalid", 1, 0)


def test_a_refusal_for_a_residency_without_sites_leaves_reports_complete(fleet, tmp_path):
    (tmp_path / "nowhere.toml").write_text('[application.nowhere]\nresidency = ["JP"]\nrequests_per_minute = 1')
    fleet.hub.cli("apply", str(tmp_path / "nowhere.toml"), "--yes")
    token = fleet.hub.json("app", "token", "create", "nowhere", "--fleet")["token"]
    for _ in range(3):
        assert not fleet.request(fleet.hub, "models/double/infer", TENSORS, Authorization=f"Bearer {token}")
    found = report(fleet.tower, "--application", "nowhere")
    assert ({row["outcome"] for row in found["rows"]}, found["is_complete"]) == ({"refused", "limited"}, True)


def test_usage_with_a_residency_is_neither_copied_nor_reported_abroad(fleet):
    hub, core, tower = fleet.sites
    assert not fleet.request(hub, "models/double/infer", TENSORS, **{"Atoll-Residency": "JP"})
    assert report(core)["is_complete"]
    assert fleet.request(hub, "models/double/infer", TENSORS, **{"Atoll-Residency": "DE"})
    assert {row["residency"] for row in report(core, "--by", "residency")["rows"]} == {"", "DE"}
    abroad = report(tower, "--by", "residency")
    assert ({row["residency"] for row in abroad["rows"]}, missing(abroad)) == ({""}, {"hub": "withheld"})
    assert "at hub with --withheld-from tower" in abroad["unanswered"][0]["why"]
    rest = report(hub, "--by", "residency", "--withheld-from", "tower")
    assert ([(row["residency"], row["requests"]) for row in rest["rows"]], rest["is_complete"]) == ([("DE", 1)], True)
    assert report(tower, "--application", "shop")["is_complete"]
    wait_for(lambda: any(head.ledger.labels for head in heads_at(core)), 60, "the core has a copy", fleet.sites)
    assert not any(head.ledger.labels for head in heads_at(tower))
    wait_for(lambda: any(head.ledger.receipt_for for head in heads_at(tower)), 60, "a receipt has come", fleet.sites)
    assert not report(tower)["problems"]
    assert not report(tower, "--application", "shop")["problems"]


def test_a_machine_that_joins_again_brings_the_usage_that_it_has_counted_alone(fleet):
    hub, core, tower = fleet.sites
    for site in (hub, tower):
        site.stop()
    wait_for(lambda: core.model("gemma", "1")["state"] == "ready", 60, of=[core])
    fleet.chat(core)
    core.stop()
    for site in (hub, tower):
        site.start().wait_ready()
    former = Path(f"{core.state_dir}.old")
    former.mkdir()  # left from an earlier time, so `mv` puts the folder inside
    shutil.move(core.state_dir, former)
    assert "is taken over" in core.cli("join", token_for(hub, "core")).stdout
    core.start().wait_ready()
    fleet.wait_for_all()
    found = wait_for(lambda: (found := report(hub, "--application", "shop"))["is_complete"] and found, 60)
    assert completed(found["rows"]) == {"shop": fleet.counted["shop"]}
    assert list(found["copied_until"]) == ["core (replaced)"]


async def test_the_page_shows_a_viewer_the_report_and_a_missing_site(fleet, tmp_path):
    link = fleet.hub.json("ui", "--read-only")["url"]
    fleet.tower.stop()
    async with aiohttp.ClientSession() as http:
        browser = await Chromium.start(http, tmp_path)
        try:
            await browser.go(link)
            await browser.until("document.querySelector('nav').textContent.includes('Usage')")
            await browser.run("location.hash = '#/usage/shop'")
            await browser.until("document.querySelectorAll('.plot .series').length")
            shown = await browser.run("document.querySelector('.tiles dd').textContent")
            rows = fleet.hub.get("/1/usage", application="shop")["rows"]
            assert int(shown) == completed(rows)["shop"]["requests"]
            assert "Incomplete. tower" in await browser.run("document.querySelector('main').textContent")
            rows = [{"application": name, "limits": {}, "problem": "no answer"} for name in ("bank", "shop")]
            assert await browser.run(LIMIT_PROBLEMS % json.dumps(rows)) == "bank, shop: no answer."
        finally:
            await browser.close()


def test_a_replaced_machine_is_named_and_can_be_retired_after_its_replacement(fleet):
    hub, _, tower = fleet.sites
    tower.start().wait_ready()
    fleet.wait_for_all()
    hub.cli("site", "retire", "core", "--grace", "0s", "--force")
    (group,) = report(hub, "--application", "shop")["unanswered"]
    assert (group["sites"], "atoll site retire core" in group["why"]) == (["core"], True), group
    hub.cli("site", "retire", "core", "--grace", "0s")
    found = report(hub, "--application", "shop")
    assert (completed(found["rows"]), found["is_complete"]) == ({"shop": fleet.counted["shop"]}, True)
