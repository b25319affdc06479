"""Commands and the client from a machine that is no site, against real sites."""

import asyncio
import http.client
import json
import os
import shutil
import signal
import subprocess
import sys
import time
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import aiohttp
import numpy as np
import onnx
import pytest
from chromium import Chromium
from daemon_cluster import found, running, scratch, that_met, wait_for
from laptop import DOUBLE, Laptop, Link, invited, takes_logins

from agent.cli.login import login
from agent.cli.parser import parse
from agent.cli.shared.catalog_document_submission import submit_bodies
from agent.client import Client, OutcomeUnknown, Refused, UsageError
from tests.unit.workers.small_encoder import encoder_folder

pytestmark = pytest.mark.process
MIB = 1 << 20


@pytest.fixture(scope="module")
def fleet():
    """``hub`` and ``spare`` take logins; the first is reached over a link that tests can break."""
    links = []

    def settings(site):
        if site.name == "hub":
            links.append(Link(site.host))
            takes_logins(site, f'announce = "{site.host}:{links[0].port}"')
        elif site.name == "spare":
            takes_logins(site)

    try:
        with that_met({"hub": "DE", "spare": "FR", "shop": "DE"}, settings) as sites:
            yield *sites, links[0]
    finally:
        links[0].close()


@pytest.fixture(scope="module")
def dana(fleet):
    return invited(fleet[0], "dana", "--models", "dana-*")


@pytest.fixture(scope="module")
def admin(fleet):
    hub = fleet[0]
    laptop = Laptop(hub.folder.parent / "laptop-admin")
    laptop.cli("login", hub.json("invite")["invitation"], "--admin-key", hub.identity_dir / "admin.key")
    return laptop


@pytest.fixture(autouse=True)
def _begin_at_the_hub(dana):
    shutil.rmtree(Path(dana.variables["ATOLL_CONTEXTS"], "last-sites"), ignore_errors=True)


def large_model(path, seed, mebibytes=24):
    """Returns the sum of its weights plus the input."""
    weights = np.random.default_rng(seed).random(mebibytes * MIB // 4, dtype=np.float32)
    vector = [onnx.helper.make_tensor_value_info(name, onnx.TensorProto.FLOAT, [1]) for name in "xy"]
    nodes = [onnx.helper.make_node("Add", ["x", "w"], ["all"]), onnx.helper.make_node("ReduceMax", ["all"], ["y"])]
    graph = onnx.helper.make_graph(nodes, "large", vector[:1], vector[1:], [onnx.numpy_helper.from_array(weights, "w")])
    onnx.save(onnx.helper.make_model(graph, opset_imports=[onnx.helper.make_opsetid("", 17)], ir_version=9), path)
    return path


@pytest.fixture
def link(fleet):
    yield fleet[3]
    fleet[3].is_silent = False


@pytest.fixture
def connected(dana, monkeypatch):
    """A client with a kept connection to the hub, and a model that both sites of its login can reach."""
    monkeypatch.setenv("ATOLL_CONTEXTS", dana.variables["ATOLL_CONTEXTS"])
    client = Client()
    client.push(DOUBLE, "dana-kept", sites=["hub", "spare"])
    assert client.status()["name"] == "hub"
    return client


def signed_in(printed_link):
    """Returns the page's address, and a browser that has opened the link."""
    page, secret = printed_link.strip().split("/#link=")
    browser = urllib.request.build_opener(urllib.request.HTTPCookieProcessor())
    browser.addheaders = [("Origin", page)]
    browser.open(f"{page}/session", json.dumps({"link": secret}).encode(), timeout=60).close()
    return page, browser


def blobs_at(site):
    return {row["digest"] for row in site.get("/1/blobs")["blobs"]}


def test_a_publisher_pushes_and_asks_with_only_an_invitation_and_is_named_in_the_log(fleet, dana):
    hub, spare, shop, _ = fleet
    assert dana.json("model", "push", DOUBLE, "--name", "dana-double", "--sites", "shop")["ready"]
    assert shop.model("dana-double", "1")["state"] == "ready"
    assert "[[2.0,6.0]]" in dana.cli("infer", "dana-double", "x=[[1,3]]", "--json").stdout.replace(" ", "").replace(
        "\n", ""
    )
    assert dana.json("usage").keys() == hub.json("usage").keys()
    assert dana.json("stream", "counts", "--fleet")["silent"] == {}
    assert dana.json("rollout", "status")["rollouts"] == []
    assert "dana-double" in dana.cli("model", "status").stdout

    def find_authors():  # a login goes on to its second site if the first is slow
        commands = [row for site in (hub, spare) for row in site.json("audit", "report").get("commands", ())]
        return [row["by"].split(" (")[0] for row in commands if "deployment dana-double" in row["command"]]

    assert wait_for(find_authors, 30, "the push is in an audit log", [hub, spare]) == ["publisher dana"]


def test_a_publisher_neither_changes_nor_asks_the_models_of_others(fleet, dana):
    fleet[0].cli("model", "push", str(DOUBLE), "--name", "payroll")
    assert "may not change the model payroll" in dana.refusal("model", "push", DOUBLE, "--name", "payroll")
    assert "its models are dana-*" in dana.refusal("infer", "payroll", "x=[[1,3]]")
    assert "may not use the model 'payroll'" in dana.refusal("chat", "payroll", "hello")
    assert "takes your key" in dana.cli("context", "show").stdout
    assert "only admins" in dana.refusal("logs", "hub")
    drain = dana.refusal("drain", "shop")
    assert "may not do this" in drain
    assert "WARNING" not in drain


def test_an_invitation_works_once_and_a_repeated_login_keeps_the_key(fleet, tmp_path):
    invitation = fleet[0].json("publisher", "add", "once", "--models", "once")["invitation"]
    first, second = Laptop(tmp_path / "first"), Laptop(tmp_path / "second")
    key = first.json("login", invitation)["public"]
    assert "was used already" in second.refusal("login", invitation)
    assert second.json("context", "list")["contexts"] == []
    assert first.json("login", invitation)["public"] == key


def test_a_login_works_if_the_site_ends_the_invitation_before_it_answers(fleet, tmp_path, monkeypatch):
    def lose_answer(*arguments):
        submit_bodies(*arguments)
        raise OutcomeUnknown("the agent went away before it responded")

    monkeypatch.setenv("ATOLL_CONTEXTS", str(tmp_path / "logins"))
    monkeypatch.setattr(login, "submit_bodies", lose_answer)
    invitation = fleet[0].json("publisher", "add", "hasty", "--models", "hasty")["invitation"]
    assert login.login(parse(["login", invitation])) == 0
    assert Laptop(tmp_path).json("status")["name"] == "hub"


def test_a_pipeline_applies_a_file_with_one_variable(fleet, dana, tmp_path):
    dana.cli("model", "push", DOUBLE, "--name", "dana-git", "--sites", "shop")
    (file := tmp_path / "dana.toml").write_text(
        'name = "dana"\n[deployment.dana-git]\nversion = "1"\nsites = ["shop", "hub"]\n'
    )
    pipeline = Laptop(tmp_path / "ci", ATOLL_LOGIN=dana.json("context", "export")["login"])
    assert "hub" in pipeline.cli("diff", file, ok=False).stdout
    pipeline.cli("apply", file)
    pipeline.cli("diff", file)
    wait_for(lambda: fleet[0].model("dana-git", "1")["state"] == "ready")
    assert not (tmp_path / "ci/logins").exists()
    (admins := tmp_path / "ops.toml").write_text('name = "ops"\n[policy.ops]\nmodels = ["ops"]\nanswer_in = ["DE"]\n')
    fleet[0].cli("apply", str(admins))
    file.write_text(pipeline.cli("get", "policy").stdout)
    assert "policy ops is unchanged" in pipeline.cli("apply", file).stdout
    assert "ATOLL_LOGIN is empty" in Laptop(dana.folder, ATOLL_LOGIN="").refusal("status")


def test_an_admin_acts_on_named_sites_but_is_not_their_operator(fleet, admin):
    create = ("app", "token", "create", "scada", "--scope", "infer:*")
    assert "add --fleet" in admin.refusal(*create)
    assert admin.json(*create, "--fleet")["token"]
    hub, _, shop, _ = fleet
    admin.cli("drain", "shop")
    assert shop.get("/1/status")["state"] == "draining"
    admin.cli("undrain", "shop")
    for command in (["stop"], ["drain"], ["code", "approve", "ab" * 32], ["dataset", "forget", "x", "--person", "y"]):
        assert "only the site's own operator" in admin.refusal(*command)
    assert "needs the name of one" in admin.refusal("restart")
    assert "only at a site" in admin.refusal("backup", "--context", "hub", admin.folder / "backup")
    assert hub.get("/1/status")["state"] != "draining"


def test_pushed_code_does_not_run_before_the_operator_approves_it(fleet, dana, tmp_path):
    hub = fleet[0]
    (code := tmp_path / "model.py").write_text("def answer(text: str) -> str:\n    return text.upper()\n")
    pushed = dana.cli("model", "push", code, "--name", "dana-code", "--sites", "hub", "--json")
    assert "published without a test load: its code is not approved at hub" in pushed.stderr
    assert hub.model("dana-code", "1")["state"] == "refused"
    hub.cli("code", "approve", json.loads(pushed.stdout)["digest"])
    wait_for(lambda: hub.model("dana-code", "1")["state"] == "ready")
    assert "QUIET" in dana.cli("infer", "dana-code", "text=quiet").stdout


def test_a_compiled_package_is_fetched_for_the_python_of_the_sites(fleet, dana, tmp_path):
    hub = fleet[0]
    (tmp_path / "requirements.txt").write_text("mmh3\n")
    (tmp_path / "model.py").write_text("import mmh3\n\ndef answer(text: str) -> int:\n    return mmh3.hash(text)\n")
    pushed = dana.cli("model", "push", tmp_path, "--name", "dana-hash", "--sites", "hub", "--json")
    hub.cli("code", "approve", json.loads(pushed.stdout)["digest"])
    wait_for(lambda: hub.model("dana-hash", "1")["state"] == "ready", of=[hub])
    assert "-156908512" in dana.cli("infer", "dana-hash", "text=foo").stdout


def test_the_client_uses_the_current_login_and_keeps_its_connection(fleet, dana, monkeypatch):
    link = fleet[3]
    monkeypatch.setenv("ATOLL_CONTEXTS", dana.variables["ATOLL_CONTEXTS"])
    client = Client()
    assert client.push(DOUBLE, "dana-client", sites=["shop"]) == "dana-client:1"
    assert client.ask("dana-client", {"x": [[2, 5]]}) == [[4.0, 10.0]]
    assert client.run("publisher list")["publishers"]
    client.status()
    before = link.sent
    assert client.status()["name"] == "hub"
    assert link.sent - before < 200, "a handshake alone takes more"
    with ThreadPoolExecutor(120) as threads:
        answers = [*threads.map(lambda number: client.ask("dana-client", {"x": [[number, 0]]}), range(120))]
    assert answers == [[[2.0 * number, 0.0]] for number in range(120)]
    with pytest.raises(Refused):
        client.push(DOUBLE, "other")


def test_a_publisher_gets_the_vectors_and_scores_that_applications_get(fleet, dana, connected, tmp_path):
    def at_gateway(path, **content):
        with urllib.request.urlopen(f"http://{fleet[0].http}{path}", json.dumps(content).encode(), 60) as response:
            return json.load(response)

    connected.push(encoder_folder(tmp_path / "e"), "dana-embed")
    connected.push(encoder_folder(tmp_path / "r", "rerank"), "dana-rate")
    texts = ["the truck brings parcels", "invoice"]
    vectors = [row["embedding"] for row in at_gateway("/v1/embeddings", model="dana-embed", input=texts)["data"]]
    assert connected.embed("dana-embed", np.array(texts)) == vectors
    assert connected.embed("dana-embed:1", texts[1]) == pytest.approx(vectors[1], abs=1e-5)
    assert connected.embed("dana-embed", "a " * 99, truncate=True)
    printed = dana.cli("embed", "dana-embed", "-", text="\n".join(texts) + "\n").stdout
    assert [*map(json.loads, printed.splitlines())] == vectors
    many = [texts[0]] * 2048 + [texts[1]]
    assert connected.embed("dana-embed", many)[2047:] == [pytest.approx(vector, abs=1e-5) for vector in vectors[:2]]
    answer = json.loads(dana.cli("embed", "dana-embed", "-", "--json", text="\n".join(many)).stdout)
    assert (answer["model"], [row["index"] for row in answer["data"]]) == ("dana-embed:1", [*range(2049)])
    assert dana.cli("embed", "dana-embed", "a " * 99, "--truncate").stdout

    rated = at_gateway("/v1/rerank", model="dana-rate", query="invoice", documents=texts)["results"]
    assert connected.rerank("dana-rate", "invoice", texts) == rated
    (best,) = dana.cli("rerank", "dana-rate", "invoice", *texts, "--top", "1").stdout.splitlines()
    assert best.endswith(texts[rated[0]["index"]])

    for wrong in ("a text", {"input": "a text"}):
        with pytest.raises(UsageError, match=r"`atoll.*client"):
            connected.ask("dana-embed", wrong)
    with pytest.raises(UsageError, match="is no text"):
        connected.embed("dana-embed", [1, 2])
    with pytest.raises(Refused):
        connected.embed("payroll", texts)


def test_forked_processes_do_not_share_the_kept_connection(dana, connected):
    script = """
import multiprocessing
from agent.client import Client

def ask(number):
    return client.ask("dana-kept", {"x": [[number, 0]]})[0][0]

client = Client()
for _ in range(5):
    assert ask(9) == 18
    with multiprocessing.get_context("fork").Pool(4) as pool:
        assert pool.map_async(ask, range(4), 1).get(60) == [0, 2, 4, 6]
"""
    assert connected.ask("dana-kept", {"x": [[1, 0]]}) == [[2.0, 0.0]]
    done = subprocess.run(
        [sys.executable, "-c", script], env=os.environ | dana.variables, capture_output=True, check=False
    )
    assert (done.returncode, done.stderr) == (0, b"")


def test_a_read_leaves_a_silent_site_before_its_own_time_limit(connected, link, monkeypatch, capsys):
    monkeypatch.setattr("agent.cli.shared.client.TIMEOUT_S", 120.0)
    link.is_silent, began_at = True, time.monotonic()
    assert connected.status()["name"] == "spare"
    assert time.monotonic() - began_at < 120
    assert "no response in time; using spare" in capsys.readouterr().err


def test_a_question_to_a_silent_site_is_sent_again_with_a_warning(connected, link, monkeypatch, capsys):
    monkeypatch.setattr("agent.cli.shared.login_client.CHECKED_AFTER_S", 60.0)
    link.is_silent = True
    assert connected.ask("dana-kept", {"x": [[1, 2]]}) == [[2.0, 4.0]]
    assert "may have run the request; it is sent again" in capsys.readouterr().err


def test_a_request_with_a_key_is_not_sent_to_a_silent_site_and_never_to_a_second_one(connected, link, capsys):
    assert connected.ask("dana-kept", {"x": [[1, 2]]}, idempotency_key="first") == [[2.0, 4.0]]
    link.is_silent = True
    assert connected.ask("dana-kept", {"x": [[1, 3]]}, idempotency_key="second") == [[2.0, 6.0]]
    assert "sent again" not in capsys.readouterr().err
    with pytest.raises(OutcomeUnknown, match="another site would run it again"):
        connected.ask("dana-kept", {"x": [[1, 2]]}, idempotency_key="first")


def test_an_upload_leaves_a_site_that_goes_silent(dana, link, tmp_path):
    model, before = large_model(tmp_path / "large.onnx", 5), link.sent
    link.stalls_after = before + 10 * MIB
    try:
        assert "using spare" in dana.cli("model", "push", model, "--name", "dana-stalled", "--sites", "shop").stderr
    finally:
        link.stalls_after = None


@pytest.mark.asyncio
async def test_an_open_web_ui_moves_to_the_next_site_and_says_when_its_key_is_removed(fleet, link, tmp_path):
    laptop = invited(fleet[0], "mover", "--models", "mover")
    wait_for(lambda: "mover" in fleet[1].cli("publisher", "list").stdout)
    async with aiohttp.ClientSession() as session:
        browser = await Chromium.start(session, tmp_path)
        with laptop.start("ui") as ui:
            links = (line.strip() for line in ui.stdout if "#link=" in line)
            try:
                await browser.go(next(links))
                await browser.until("document.getElementById('whereabouts')?.textContent.endsWith('at hub')")
                link.is_silent = True
                new_tab = f"open({await asyncio.to_thread(next, links)!r}, '_blank', 'noopener')"
                await browser.call("Runtime.evaluate", expression=new_tab, userGesture=True)
                await browser.until("document.getElementById('whereabouts').textContent.endsWith('at spare')")
                await browser.until("!document.querySelector('dialog, #connection p')")
                fleet[0].cli("publisher", "remove", "mover")
                await browser.until("document.getElementById('connection').textContent.includes('was removed')")
            finally:
                ui.kill()
                await browser.close()


def test_an_upload_goes_on_where_its_link_broke(fleet, dana, tmp_path):
    link, model = fleet[3], large_model(tmp_path / "large.onnx", 1)
    before = link.sent
    link.breaks_after = before + 20 * MIB
    pushed = dana.cli("model", "push", model, "--name", "dana-large", "--sites", "hub")
    assert link.breaks_after is None
    assert "(100 %)" in pushed.stderr
    assert link.sent - before < (24 + 8 + 1) * MIB, "at most one piece is sent twice"


def test_an_upload_goes_on_after_its_command_was_killed(fleet, dana, tmp_path):
    link, model = fleet[3], large_model(tmp_path / "large.onnx", 2)
    command = ("model", "push", model, "--name", "dana-killed", "--sites", "hub")
    link.breaks_after = link.sent + 20 * MIB
    with dana.start(*command) as process:
        link.on_break = process.kill
        process.communicate()
    link.on_break, before = lambda: None, link.sent
    assert process.returncode == -signal.SIGKILL
    dana.cli(*command)
    assert link.sent - before < 13 * MIB


def test_files_go_only_to_a_site_within_their_residency(fleet, dana, tmp_path):
    hub, spare, *_ = fleet
    model = large_model(tmp_path / "french.onnx", 3, mebibytes=1)
    digest = dana.json("model", "push", model, "--name", "dana-french", "--residency", "FR", "--sites", "spare")[
        "digest"
    ]
    assert digest in blobs_at(spare) - blobs_at(hub)


def test_a_job_with_a_residency_is_read_at_a_site_within_it_also_with_a_new_key(fleet, tmp_path, monkeypatch):
    hub, *_ = fleet
    terms = ("--models", "erin-*", "--jobs", "--sites", "hub,spare")
    erin = invited(hub, "erin", *terms)
    (job := tmp_path / "job.toml").write_text(
        'name = "digits"\nrecipe = "mnist-2nn"\ndataset = "digits"\nrounds = 1\nresidency = ["FR"]\n'
        'publish = "erin-digits"\n'
    )
    wait_for(lambda: "erin" in fleet[1].cli("publisher", "list").stdout)
    submitted = erin.json("job", "submit", job)
    wait_for(lambda: all(site.listed_job(submitted["id"]) for site in fleet[:2]))
    shown = erin.json("job", "show", submitted["id"])
    assert (shown["withheld"], shown["barred_deploy_sites"]) == ("", ["hub"])
    only_hub = Laptop(tmp_path / "only-hub")
    invitation = hub.json("invite", "--sites", "hub")["invitation"]
    only_hub.cli("login", invitation, "--admin-key", hub.identity_dir / "admin.key")
    (tmp_path / "train.py").write_text("def model():\n    return 'of erin'\n")
    job.write_text('name = "own"\ncode = "train.py"\ndataset = "digits"\nrounds = 1\nresidency = ["FR"]\n')
    assert "no site of this login may have the files" in only_hub.refusal("job", "submit", job)
    monkeypatch.setenv("ATOLL_CONTEXTS", only_hub.variables["ATOLL_CONTEXTS"])
    with pytest.raises(Refused, match="site hub may not have the metrics"):
        Client().job(submitted["id"]).metrics()

    job.write_text('name = "own"\ncode = "train.py"\ndataset = "digits"\nrounds = 1\n')
    submitted = erin.cli("job", "submit", job, "--json")
    assert "site hub has no dataset 'digits'" in submitted.stderr
    code = json.loads(submitted.stdout)["code"]
    assert "this site" not in erin.cli("job", "list").stdout
    with_new_key = Laptop(tmp_path / "new-laptop")
    with_new_key.cli("login", text=hub.json("publisher", "add", "erin")["invitation"])
    assert "of erin" in with_new_key.cli("code", "show", code).stdout


def test_the_web_ui_opens_over_a_login_and_ends_with_its_key(fleet):
    laptop = invited(fleet[0], "leaver", "--models", "leaver")
    with laptop.start("ui") as ui:
        try:
            page, browser = signed_in(ui.stdout.readline())
            with browser.open(f"{page}/session", timeout=60) as response:
                session = json.load(response)
            assert (session["name"], session["role"], session["is_local"]) == ("hub", "viewer", False)
            with browser.open(f"{page}/events?path=/1/status", timeout=60) as events:
                fleet[0].cli("publisher", "remove", "leaver")
                with pytest.raises((http.client.IncompleteRead, ConnectionError)):
                    events.read()
            with pytest.raises(urllib.error.HTTPError) as refusal:
                browser.open(f"{page}/session", timeout=60)
            with refusal.value as response:
                assert "this key of leaver was removed" in json.load(response)["error"]["what"]
            assert "this key of leaver was removed" in ui.communicate(timeout=60)[1]
        finally:
            ui.kill()


def test_an_admins_web_ui_over_a_login_shows_no_samples_and_has_no_key_of_the_site(admin):
    with admin.start("ui") as ui:
        try:
            page, browser = signed_in(ui.stdout.readline())
            browser.open(f"{page}/1/people", timeout=60).close()
            for path, body, reason in (
                ("/1/samples", None, "not shown over a login"),
                ("/1/sources/door/frame", b"{}", "not shown over a login"),
                ("/sign", b"{}", "signs only for people who ran"),
            ):
                with pytest.raises(urllib.error.HTTPError) as refusal, closing(browser.open(page + path, body, 60)):
                    pass
                with refusal.value as response:
                    assert reason in response.read().decode()
        finally:
            ui.kill()


def test_contexts_choose_between_clusters_and_each_trusts_only_its_own(fleet, admin):
    with scratch() as folder, running(other := found(folder, "other")):
        assert "takes logins" in other.start().wait_ready().cli("invite", ok=False).stderr
        other.stop()
        takes_logins(other)
        other.start().wait_ready()
        key = other.identity_dir / "admin.key"
        admin.cli("login", other.json("invite")["invitation"], "--admin-key", key)
        assert admin.json("status")["name"] == "other"
        assert admin.json("status", "--context", "hub")["name"] == "hub"
        admin.cli("context", "use", "hub")
        assert Laptop(admin.folder, ATOLL_CONTEXT="other").json("status")["name"] == "other"
        other.stop()
        takes_logins(other, f'announce = "{fleet[1].host}"')
        wrong = other.start().wait_ready().json("invite")["invitation"]
        assert "is not of this cluster" in admin.refusal("login", wrong, "--name", "other")
        admin.cli("logout", "other")
        assert key.exists()
        assert admin.json("status")["name"] == "hub"


def test_a_command_says_that_it_uses_the_login_while_a_local_site_runs(dana, tmp_path):
    beside = Laptop(dana.folder, XDG_STATE_HOME=str(tmp_path))
    assert not beside.cli("status").stderr
    (tmp_path / "atoll/local").mkdir(parents=True)
    (tmp_path / "atoll/local/running.toml").touch()
    assert "for the site of `atoll serve`, add --config" in beside.cli("status").stderr


def test_commands_choose_a_context_side_by_side(dana):
    name = dana.json("context", "show")["context"]
    with ThreadPoolExecutor(16) as threads:
        list(threads.map(lambda _: dana.cli("context", "use", name), range(16)))


def test_a_push_moves_to_the_next_site_when_its_own_dies_during_the_upload(fleet, dana, tmp_path):
    hub, _, shop, link = fleet
    model = large_model(tmp_path / "large.onnx", 4)
    link.breaks_after, link.on_break = link.sent + 10 * MIB, hub.crash
    pushed = dana.cli("model", "push", model, "--name", "dana-moved", "--sites", "shop")
    assert "using spare" in pushed.stderr
    assert shop.model("dana-moved", "1")["state"] == "ready"
    assert dana.json("status")["name"] == "spare"
    assert "using spare, because hub has lately not responded" in dana.cli("status").stderr
    (file := tmp_path / "moved.toml").write_text('[deployment.dana-moved]\nversion = "1"\nsites = ["shop"]\n')
    wait_for(lambda: "site spare does not hear hub" in dana.cli("apply", file).stderr, what="it misses the hub")
