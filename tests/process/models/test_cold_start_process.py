"""Three real sites offer more models than fit their memory, and hand a model over without losing a request."""

import json
import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor

import aiohttp
import numpy as np
import onnx
import pytest
import tritonclient.grpc
from chromium import Chromium
from daemon_cluster import that_met, wait_for
from demand_cluster import ask, busy, call, holders, push, write_model
from released_sites import RELEASE_0_4, released_program
from thermometer import attach_thermometer

from agent.logic.membership.swim import NEWS_S
from tests.unit.workers.small_decoder import language_folder

pytestmark = [pytest.mark.process, pytest.mark.timeout(400)]

ON_REQUEST = ("--replicas-min", "0", "--replicas-max", "2")
SETTINGS = {
    "berlin": "[serving.code]\nprocesses = 1",
    "bonn": "[serving]\nsessions_bytes = 7000000",
    "paris": "[serving.code]\nprocesses = 1",
}


@pytest.fixture(scope="module")
def sites():
    places = {"berlin": "DE", "bonn": "DE", "paris": "FR"}
    with that_met(places, lambda site: site.configure(SETTINGS[site.name])) as sites:
        yield sites


def test_a_site_answers_for_more_models_than_fit_its_memory(sites, tmp_path):
    berlin, bonn, _ = sites
    for number in range(4):
        told = push(sites, write_model(tmp_path / "m.onnx", number, 2), f"m{number}", *ON_REQUEST, "--sites", "bonn")
        assert "the first request loads it" in told
    assert call(berlin, "/v2/models/m0/available").status == 200
    assert bonn.get("/1/status")["models"] == []

    for number in (0, 1, 2, 3, 0):
        assert ask(berlin, f"m{number}")[:3] == (200, "bonn", f"[{number}.0]")
        assert len(bonn.get("/1/status")["models"]) <= 2


def test_a_model_that_fits_nowhere_is_refused_with_the_reason(sites, tmp_path):
    berlin = sites[0]
    paris = sites[2]
    file = str(write_model(tmp_path / "m.onnx", 5, 9))
    pushed = berlin.cli("model", "push", file, "--name", "huge", *ON_REQUEST, "--sites", "bonn")
    assert "at bonn, it needs" in pushed.stderr
    wait_for(lambda: "a replica of model huge" in paris.cli("doctor", ok=False).stdout, 20, "paris hears of it")
    assert call(paris, "/v2/models/huge/ready").status != 200
    assert "at bonn, it needs" in call(paris, "/v2/models/huge/available").text, "even the first check asks the sites"
    answer = ask(berlin, "huge")
    assert answer.status == 503
    assert "at bonn, it needs 9.6 MiB" in answer.text
    assert call(berlin, "/v2/models/huge/available").status == 503
    assert "no site takes a replica of model huge" in berlin.cli("doctor", ok=False).stdout


def test_a_site_without_requests_fails_the_check_while_the_model_fails_elsewhere(sites, tmp_path):
    berlin, _, paris = sites
    (code := tmp_path / "failing.py").write_text("def answer(x: list) -> str:\n    raise RuntimeError\n")
    push(sites, str(code), "failing", "--sites", "berlin", "--no-check")
    with busy(berlin, "failing"):
        wait_for(lambda: call(paris, "/v2/models/failing/available").status == 503, 30, "paris hears of it")
    wait_for(lambda: call(paris, "/v2/models/failing/available").status == 200, 60, "a request may try it again")


def test_the_check_names_the_former_version_that_answers_after_a_failed_load(sites, tmp_path):
    berlin, _, paris = sites
    (code := tmp_path / "cold.py").write_text("def answer(x: list) -> int: return 1\n")
    push(sites, str(code), "cold", *ON_REQUEST, "--sites", "berlin", "--idle", "10s")
    code.write_text("import missing_library\ndef answer(x: list) -> int: return 2\n")
    berlin.cli("model", "push", str(code), "--name", "cold", "--no-check", "--no-wait")
    assert ask(berlin, "cold").text == "1"
    wait_for(lambda: not holders([berlin], "cold"), 60, "the idle copy goes")
    wait_for(lambda: not paris.get("/1/placement/copies", model="cold")["models"][0]["holders"])
    for site in (berlin, paris):
        assert json.loads(call(site, "/v2/models/cold/available").text)["answered_by"] == "cold:1"
        assert call(site, "/v2/models/cold/versions/2/available").status == 503
    assert ask(paris, "cold").text == "1"


def test_status_and_doctor_name_a_misspelt_site(sites, tmp_path):
    berlin, bonn, _ = sites
    push(sites, write_model(tmp_path / "m.onnx", 1), "deck", "--sites", "berlin")
    (file := tmp_path / "deck.toml").write_text('[deployment.deck]\nversion = "1"\nsites = ["berlin", "pairs"]\n')
    berlin.cli("apply", "--yes", str(file))
    wait_for(lambda: "deployment.deck: no site pairs is known" in bonn.cli("model", "status", "deck").stdout)
    assert "deployment.deck: no site pairs is known" in bonn.cli("doctor", ok=False).stdout


def test_a_labelled_request_hides_from_abroad_only_itself_and_shows_the_shortage_at_home(tmp_path):
    with that_met({"berlin": "DE", "paris": "FR"}) as (berlin, paris):
        push([berlin, paris], write_model(tmp_path / "m.onnx", 1), "open", "--replicas-max", "1")
        push([berlin, paris], write_model(tmp_path / "m.onnx", 2), "held", "--replicas-max", "1")
        berlin.cli("model", "load", "held")

        def report(site, model):
            return site.get("/1/placement", model=model)["models"][0]

        def is_refused_for_lack_of_capacity():
            assert ask(paris, "held", {"Atoll-Residency": "FR"}).status == 503
            return any("replicas_max is reached" in region["shortage"] for region in report(paris, "held")["regions"])

        wait_for(lambda: holders([berlin, paris], "held") == {"berlin"})
        wait_for(is_refused_for_lack_of_capacity, 60)
        assert ask(paris, "open").status == 200
        wait_for(lambda: report(berlin, "open")["requests_per_s"])
        assert [row["site"] for row in report(berlin, "held")["sites"]] == ["berlin"]
        status = berlin.cli("model", "status", "open").stdout
        assert " or more" in status
        assert "left out at paris" in status
        assert ask(paris, "held").site == "berlin"
        wait_for(lambda: report(berlin, "held")["sites"][0]["received_per_s"])


def test_status_says_that_an_older_site_is_why_a_copy_is_kept(tmp_path):
    def configure(site):
        if site.name == "old":
            site.program = released_program(site.folder / "released", RELEASE_0_4)

    with that_met({"berlin": "DE", "old": "DE"}, configure) as (berlin, _):
        push([berlin], write_model(tmp_path / "m.onnx", 1), "rare", *ON_REQUEST)
        status = berlin.cli("model", "status", "rare").stdout
        assert "with 0 to 2 replicas" in status
        assert "sites of an older release cannot wait for a load: old" in status
        assert "a replica of rare is kept" in berlin.cli("model", "status").stdout


def test_every_site_refuses_an_idempotency_key_for_a_streaming_model_in_the_same_words(sites, tmp_path):
    (code := tmp_path / "parts.py").write_text(
        "from collections.abc import Iterator\ndef answer(x: list) -> Iterator[str]:\n    yield 'part'\n"
    )
    push(sites, str(code), "parts", "--sites", "berlin", "--no-check")
    for site in sites:
        assert "takes no idempotency key" in ask(site, "parts", {"Idempotency-Key": "once"}).text


def test_requests_count_as_demand_while_they_wait(sites, tmp_path):
    berlin = sites[0]
    (code := tmp_path / "slow.py").write_text(
        "import time\ndef answer(x: list) -> str:\n    time.sleep(12)\n    return ''\n"
    )
    push(sites, str(code), "slow", "--replicas-max", "1", "--sites", "berlin", "--no-check")
    with ThreadPoolExecutor(1) as thread:
        asking = thread.submit(ask, berlin, "slow")
        wait_for(lambda: asking.done() or berlin.get("/1/placement", model="slow")["models"][0]["requests_per_s"])
        assert not asking.done()


def test_requests_that_queue_at_a_blocked_copy_are_answered_by_a_new_copy_at_their_own_site(sites, tmp_path):
    berlin, _, paris = sites
    (code := tmp_path / "blocked.py").write_text(
        "import time\ndef answer(x: list) -> str:\n    time.sleep(45 * (x == ['long']))\n    return ''\n"
    )
    push(sites, str(code), "blocked", "--replicas-max", "2", "--sites", "berlin,paris", "--no-check")
    (catalog := tmp_path / "two.toml").write_text(
        '[deployment.blocked]\nversion = "1"\nsites = ["berlin", "paris"]\nreplicas_min = 2\nreplicas_max = 2\n'
    )
    with ThreadPoolExecutor(6) as threads:
        threads.submit(call, berlin, "/v2/models/blocked/ask", ["long"])
        wait_for(lambda: berlin.get("/1/placement", model="blocked")["models"][0]["requests_per_s"])
        queued = [threads.submit(ask, paris, "blocked") for _ in range(5)]
        (row,) = (row for row in berlin.json("code", "list")["code"] if "blocked" in str(row["models"]))
        paris.cli("code", "approve", row["digest"])
        berlin.cli("apply", "--yes", str(catalog))
        assert {request.result()[:2] for request in queued} == {(200, "paris")}


def test_a_version_that_could_not_be_loaded_is_reported_after_its_copy_has_gone(sites, tmp_path):
    paris = sites[2]
    options = (*ON_REQUEST, "--sites", "paris", "--idle", "10s")
    push(sites, write_model(tmp_path / "m.onnx", 8), "stale", *options)
    broken = onnx.load(tmp_path / "m.onnx")
    broken.graph.node[0].op_type = "Unknown"
    onnx.save(broken, tmp_path / "m.onnx")
    push(sites, str(tmp_path / "m.onnx"), "stale", "--no-check", "--no-wait")
    assert ask(paris, "stale").text == "[8.0]"
    wait_for(lambda: not holders([paris], "stale"), 60, "the idle copy goes")
    assert "version 2 could not be loaded" in sites[0].cli("model", "status", "stale").stdout
    assert "version 2 could not be loaded" in paris.cli("doctor", ok=False).stdout


def test_a_retirement_names_a_model_without_a_copy_that_only_this_site_may_take(sites, tmp_path):
    push(sites, write_model(tmp_path / "m.onnx", 2), "a-lone", *ON_REQUEST, "--sites", "paris")
    assert "a-lone:1" in sites[0].cli("site", "retire", "paris", ok=False).stderr


def test_apply_names_a_site_that_the_cluster_lacks(sites, tmp_path):
    push(sites, write_model(tmp_path / "m.onnx", 7, 1), "deck", "--sites", "berlin")
    (file := tmp_path / "deck.toml").write_text('[deployment.deck]\nversion = "1"\nsites = ["brelin"]\n')
    assert "no site brelin is known" in sites[0].cli("apply", str(file), "--yes").stderr


async def test_the_web_ui_shows_demand_copies_and_what_the_sites_lack(sites, tmp_path):
    berlin = sites[0]
    url = berlin.json("ui")["url"]
    async with aiohttp.ClientSession() as http:
        browser = await Chromium.start(http, tmp_path)
        try:
            await browser.show(1280, 1200)
            with busy(berlin, "huge"), busy(berlin, "m0"):
                await browser.go(f"{url}/models")
                await browser.until("document.querySelector('.shortages')?.innerText.includes('at bonn, it needs')")
                await browser.picture(tmp_path / "models.png")
                await browser.run("location.hash = '#/models/m0'")
                for text in ("no other replica may serve its requests", "berlin is not among its sites"):
                    await browser.until(f"document.querySelector('.placement')?.innerText.includes('{text}')")
                await browser.picture(tmp_path / "model.png")
            await browser.run("location.hash = '#/models/m1'")
            await browser.until("Boolean(document.querySelector('.wake'))")
            assert not holders(sites, "m1")
            await browser.run("document.querySelector('.wake').click()")
            await browser.until("document.querySelector('.trial .primary')?.disabled === false")
            assert browser.errors == []
        finally:
            await browser.close()


def test_a_crowd_waits_for_one_load_and_a_label_gets_a_copy_where_it_may_be_answered(sites, tmp_path):
    berlin = sites[0]
    push(sites, write_model(tmp_path / "m.onnx", 6), "crowd", *ON_REQUEST)
    assert ask(berlin, "crowd", {"Atoll-Residency": "US"}).status == 403
    with ThreadPoolExecutor(20) as crowd:
        answers = list(crowd.map(lambda _: ask(berlin, "crowd"), range(20)))
    assert {answer[:3] for answer in answers} == {(200, "berlin", "[6.0]")}
    assert ask(berlin, "crowd", {"Atoll-Residency": "FR"})[:2] == (200, "paris")


def test_demand_that_a_residency_hides_is_not_shown_as_none(sites, tmp_path):
    berlin, _, paris = sites
    push(sites, write_model(tmp_path / "m.onnx", 3), "hidden", "--replicas-max", "1", "--sites", "paris")
    assert ask(paris, "hidden", {"Atoll-Residency": "FR"}).status == 200
    wait_for(lambda: "unknown" in berlin.cli("model", "status", "hidden").stdout, 20, "paris withholds its demand")


def test_tritons_client_reads_the_metadata_of_a_model_without_a_copy_and_asks_it(sites, tmp_path):
    push(sites, write_model(tmp_path / "m.onnx", 7), "triton", *ON_REQUEST, "--sites", "paris")
    with tritonclient.grpc.InferenceServerClient(f"{sites[0].host}:8001") as client:
        assert client.is_model_ready("triton")
        (described,) = client.get_model_metadata("triton").inputs
        tensor = tritonclient.grpc.InferInput(described.name, [1], described.datatype)
        tensor.set_data_from_numpy(np.zeros(1, np.int64))
        assert client.infer("triton", [tensor]).as_numpy("y").tolist() == [7.0]


def test_a_streamed_chat_waits_for_its_language_model_and_listing_models_loads_none(sites, tmp_path):
    bonn = sites[1]
    push(sites, str(language_folder(tmp_path / "smol")), "smol", *ON_REQUEST)
    assert [model["id"] for model in json.loads(call(bonn, "/v1/models").text)["data"]] == ["smol"]
    assert not holders(sites, "smol")
    chat = {"model": "smol", "messages": [{"role": "user", "content": "Hello"}], "max_tokens": 3, "stream": True}
    answer = call(bonn, "/v1/chat/completions", chat)
    assert answer.text.endswith("data: [DONE]\n\n")
    assert holders(sites, "smol") == {answer.site} != {"bonn"}


def test_code_is_loaded_only_where_it_is_approved(sites, tmp_path):
    (tmp_path / "serve.py").write_text("def answer(text: str) -> str:\n    return text.upper()\n")
    push(sites, str(tmp_path / "serve.py"), "shout", *ON_REQUEST)
    answer = call(sites[2], "/v2/models/shout/ask", {"text": "hello"})
    assert (answer.status, answer.site) == (200, "berlin")
    assert "HELLO" in answer.text
    assert "its code is not approved here" in wait_for(
        lambda: next(line for line in sites[2].cli("model", "status", "shout").stdout.splitlines() if " none " in line)
    )


def test_no_request_fails_while_a_model_moves(sites, tmp_path):
    berlin, bonn, _ = sites
    file = write_model(tmp_path / "m.onnx", 8, 20)
    push(sites, file, "moved", "--sites", "berlin")
    with busy(bonn, "moved") as answers:
        berlin.cli("model", "push", file, "--name", "moved", "--sites", "paris", "--yes")
        wait_for(lambda: holders(sites, "moved") == {"paris"} == {answers[-1].site}, 30, "it has moved", sites)
    assert {answer[:3] for answer in answers} == {(200, "berlin", "[8.0]"), (200, "paris", "[8.0]")}


@pytest.mark.parametrize("options", [(), ON_REQUEST], ids=["fixed", "by demand"])
def test_no_forwarded_request_fails_while_versions_come_and_go(sites, tmp_path, options):
    berlin, bonn, _ = sites
    name = f"renewed{len(options)}"
    push(sites, write_model(tmp_path / "m.onnx", 1), name, *options, "--sites", "paris")
    with busy(bonn, name) as answers, busy(berlin, name) as more_answers:
        for value in (2, 3, 4):
            berlin.cli("model", "push", write_model(tmp_path / "m.onnx", value), "--name", name)
        wait_for(lambda: answers and answers[-1].text == "[4.0]", 30, "the last version answers", sites)
        berlin.cli("model", "remove", f"{name}:4", "--yes")
        wait_for(lambda: answers[-1].text == "[3.0]", 30, "the one before it is back", sites)
    assert [answer for answer in answers + more_answers if answer.status != 200] == []


def test_a_request_gets_a_new_copy_if_the_site_with_the_only_one_has_died(sites, tmp_path):
    """Last of this module: it leaves two sites."""
    berlin, _, paris = sites
    push(sites, write_model(tmp_path / "m.onnx", 9), "orphan", *ON_REQUEST)
    assert ask(paris, "orphan").site == "paris"
    wait_for(lambda: berlin.json("route", "explain", "orphan")["chosen"] == "paris")
    paris.crash()
    assert ask(berlin, "orphan")[:3] == (200, "berlin", "[9.0]")


def test_a_metered_site_finds_the_copy_that_its_request_has_caused_and_notices_its_end(tmp_path):
    def settings(site):
        site.configure('[membership]\nlink = "metered"' if site.name == "ship" else "")

    with that_met({"port": "DE", "ship": "DE"}, settings) as (port, ship):
        options = (*ON_REQUEST, "--sites", "port", "--idle", "10s")
        push([port, ship], write_model(tmp_path / "m.onnx", 4), "deck", *options)
        time.sleep(NEWS_S + 2)  # only after a change of the catalog does gossip reach the ship at once
        for _ in range(2):
            assert ask(ship, "deck")[:3] == (200, "port", "[4.0]")
            wait_for(lambda: not holders([port], "deck"), 40, "the idle copy goes")


def test_requests_wait_for_the_successor_of_the_only_copy_if_its_site_gets_hot(tmp_path):
    def configure(site):
        if site.name == "berlin":
            site.configure(attach_thermometer(site, tmp_path))

    with that_met({"berlin": "DE", "bonn": "DE"}, configure) as (berlin, bonn):
        push([berlin, bonn], write_model(tmp_path / "m.onnx", 4), "only", "--replicas-max", "1", "--sites", "berlin")
        assert ask(bonn, "only").site == "berlin"
        (tmp_path / "celsius").write_text("75")
        wait_for(lambda: ask(bonn, "only").status == 503, 30, "no other site may take it")
        assert call(bonn, "/v2/models/only/available").status == 503
        (tmp_path / "celsius").write_text("40")
        wait_for(lambda: ask(bonn, "only").status == 200, 90, "berlin has cooled")

        (code := tmp_path / "slow.py").write_text("import time\ntime.sleep(12)\ndef answer(x: list) -> int: return 1\n")
        push([berlin, bonn], str(code), "slow", "--replicas-max", "1", "--no-check")
        bonn.cli("code", "approve", berlin.json("code", "list")["code"][0]["digest"])
        with busy(bonn, "slow") as answers:
            wait_for(lambda: answers)
            (tmp_path / "celsius").write_text("75")
            wait_for(lambda: answers[-1].site == "bonn", 90, "bonn has a copy")
        assert {answer.status for answer in answers} == {200}


@pytest.mark.parametrize("copies", [("--replicas", "1"), ("--replicas-min", "0", "--replicas-max", "1")], ids=" ".join)
def test_a_drained_site_answers_with_the_only_copy_until_its_successor_does(copies, tmp_path):
    with that_met({"berlin": "DE", "bonn": "DE"}) as sites:
        (code := tmp_path / "slow.py").write_text("import time\ntime.sleep(5)\ndef answer(x: list) -> int: return 1\n")
        berlin, bonn = sites
        berlin.cli("model", "push", str(code), "--name", "approved", *ON_REQUEST, "--no-check")
        bonn.cli("code", "approve", berlin.json("code", "list")["code"][0]["digest"])
        push(sites, str(code), "slow", *copies, "--no-check")
        wait_for(lambda: ask(berlin, "slow").status == 200, 60, "a site has a copy", sites)
        drained, other = sites if holders(sites, "slow") == {"berlin"} else (bonn, berlin)
        wait_for(lambda: ask(other, "slow").site == drained.name, 30, "the other site hears of it", sites)

        with busy(other, "slow") as answers:
            drained.cli("drain")
            wait_for(lambda: "draining" in other.cli("members").stdout, 20, "the other site hears of the drain", sites)
            heard_at = time.monotonic()
            assert "slow" in " ".join(drained.get("/1/status")["reasons"])
            wait_for(lambda: answers and answers[-1].site == other.name, 90, "the successor answers", sites)
        assert {answer.status for answer in answers} == {200}
        assert [answer for answer in answers if answer.site == drained.name and answer.at > heard_at]
        wait_for(lambda: "slow" not in " ".join(drained.get("/1/status")["reasons"]), 20, "it may be switched off")


def test_a_first_request_gets_a_new_copy_if_the_site_with_the_only_one_is_silent(tmp_path):
    with that_met({"berlin": "DE", "bonn": "DE"}, lambda site: site.configure('[membership]\nlink = "wan"')) as sites:
        berlin, bonn = sites
        push(sites, write_model(tmp_path / "m.onnx", 6), "silent", *ON_REQUEST)
        assert ask(bonn, "silent").site == "bonn"
        wait_for(lambda: berlin.json("route", "explain", "silent")["chosen"] == "bonn", 20, "berlin hears of the copy")
        processes = bonn.process.pid, bonn.pid_of("gateway")
        for pid in processes:
            os.kill(pid, signal.SIGSTOP)
        try:
            assert ask(berlin, "silent")[:3] == (200, "berlin", "[6.0]")  # it first asks bonn for the model's inputs
        finally:
            for pid in processes:
                os.kill(pid, signal.SIGCONT)


def test_a_drained_site_answers_the_requests_that_may_not_go_to_its_successor_and_says_so(tmp_path):
    with that_met({"berlin": "DE", "paris": "FR"}) as sites:
        push(sites, write_model(tmp_path / "m.onnx", 3), "moved", "--replicas", "1")
        drained, other = sites if holders(sites, "moved") == {"berlin"} else reversed(sites)
        place = "DE" if drained.name == "berlin" else "FR"
        drained.cli("drain")
        wait_for(lambda: ask(other, "moved").site == other.name, 30, "the successor answers", sites)
        assert ask(other, "moved", {"Atoll-Residency": place})[:2] == (200, drained.name)
        wait_for(lambda: f"only replica of moved in {place}" in drained.cli("status").stdout, 20, "it says so", sites)
        berlin = sites[0]
        berlin.cli("model", "push", write_model(tmp_path / "m.onnx", 4), "--name", "moved", "--yes")
        wait_for(lambda: ask(other, "moved").text == "[4.0]", 30, "the next version answers", sites)
        wait_for(lambda: "until another site" not in drained.cli("status").stdout, 20, "it has a successor", sites)


def test_the_old_version_answers_while_only_a_drained_site_has_the_new_one(tmp_path):
    with that_met({"berlin": "DE", "bonn": "DE"}) as sites:
        berlin, bonn = sites
        push(sites, write_model(tmp_path / "m.onnx", 1), "moved", "--sites", "berlin")
        bonn.cli("drain")
        wait_for(lambda: "draining" in berlin.cli("members").stdout, 20, "berlin hears of the drain", sites)
        with busy(berlin, "moved") as answers:
            file = write_model(tmp_path / "m.onnx", 2)
            pushed = berlin.cli("model", "push", file, "--name", "moved", "--sites", "bonn", "--yes")
            assert ask(berlin, "moved")[:3] == (200, "berlin", "[1.0]")
            bonn.cli("undrain")
            wait_for(lambda: answers[-1].text == "[2.0]", 30, "the new version answers", sites)
        assert {answer.status for answer in answers} == {200}
        assert "only drained sites have moved:2" in pushed.stderr
