"""A model's page in Chromium, at two real sites of which the hub requires tokens. The tests build on each other."""

import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import aiohttp
import pandas as pd
import pytest
import pytest_asyncio
import skops.io
from chromium import FRAMES, Chromium
from copied_requests import LANGUAGES, copy_request, run_copied
from daemon_cluster import admit, found, running, scratch, start_together, submit_job, wait_for, write_digits
from onnx import TensorProto, helper
from page_actions import DIALOG, SUBMIT, act, begin, finish, shown_commands, tab_to
from page_checks import shows, texts
from serving_site import save_model, times_model
from sklearn.linear_model import LinearRegression
from smollm import MINILM, download, smollm
from test_page_applications_process import check_both_widths

from tests.small_torch_models import segformer

pytestmark = [pytest.mark.process, pytest.mark.timeout(900), pytest.mark.asyncio(loop_scope="module")]

TIMES = "#/models/times"
ODD_COLUMN = """it's "$(size)" \\ `m²`"""
MEASURES_A_PICTURE = """from PIL.Image import Image
def answer(picture: Image, caption: str, scale: int) -> str:
    return f"{picture.width * scale} wide: {caption}"
"""


class EmbeddingServer(BaseHTTPRequestHandler):
    """An upstream whose only model makes embeddings."""

    def do_GET(self):
        self.reply(200, {"object": "list", "data": [{"id": "vectors", "object": "model"}]})

    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        if self.path != "/v1/embeddings":
            return self.reply(400, {"error": {"message": "this model only makes embeddings"}})
        rows = [{"object": "embedding", "index": 0, "embedding": [0.25, 0.5]}]
        return self.reply(200, {"object": "list", "data": rows, "usage": {"prompt_tokens": 9, "total_tokens": 9}})

    def reply(self, status, content):
        body = json.dumps(content).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


@pytest.fixture(scope="module")
def sites():
    with scratch() as folder:
        hub = found(folder, "hub")
        shop = admit(hub, "shop")
        with ThreadingHTTPServer((hub.host, 0), EmbeddingServer) as upstream, running(hub, shop):
            threading.Thread(target=upstream.serve_forever, daemon=True).start()
            url = f"http://{hub.host}:{upstream.server_port}/v1"
            data = write_digits(folder / "data", part=0, samples=100)
            hub.configure(
                f'[upstreams.other]\nurl = "{url}"\n[datasets.digits]\npath = "{data}"', listen='http_tokens = "always"'
            )
            start_together(hub, shop)
            yield hub, shop
            upstream.shutdown()


@pytest.fixture(scope="module")
def hub(sites):
    return sites[0]


@pytest.fixture(scope="module")
def token(hub):
    return hub.json("app", "token", "create", "tester", "--scope", "infer:*")["token"]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def browser(hub, tmp_path_factory):
    async with aiohttp.ClientSession() as http:
        browser = await Chromium.start(http, tmp_path_factory.mktemp("profile"))
        await browser.show(1280, 900)
        await browser.go(hub.json("ui")["url"])
        await browser.until("!!document.querySelector('nav a')")
        yield browser
        await browser.close()


async def open_model(browser, name) -> None:
    await browser.run(f"location.hash = '#/models'; {FRAMES}")
    await browser.run(f"location.hash = '#/models/{name}'; {FRAMES}")
    await browser.until(f"document.querySelector('.request-code').innerText.includes('{name}')")


def table_model(folder):
    rows = pd.DataFrame({ODD_COLUMN: [1.0, 2.0, 3.0]})
    skops.io.dump(LinearRegression().fit(rows, 7 * rows[ODD_COLUMN]), folder / "rent.skops")
    rows.to_csv(folder / "rows.csv", index=False)
    return folder / "rent.skops", "--rows", folder / "rows.csv"


def large_model(folder):
    tensors = [("x", TensorProto.FLOAT, [1, 5000])], [("y", TensorProto.FLOAT, [1, 1])]
    return [save_model(folder / "large.onnx", [helper.make_node("ReduceMax", ["x"], ["y"])], *tensors, [])]


def python_model(folder):
    (folder / "serve.py").write_text(MEASURES_A_PICTURE)
    return [folder / "serve.py"]


KINDS = {
    "tensors": (lambda folder: [times_model(folder, 2)], "[2.0,4.0]"),
    "large": (large_model, '"outputs"'),
    "table": (table_model, '"value":'),
    "python": (python_model, "224 wide: An atoll is"),
    "chat": (lambda _: [smollm()], "toll"),
    "upstream": (lambda _: ["vectors", "--upstream", "other", "--no-check"], "0.25"),
    "embeddings": (lambda _: [download(MINILM)], "0.0"),
    "pipeline": (lambda folder: [segformer(folder / "model")], '"mask"'),
}


@pytest.mark.parametrize("kind", KINDS)
async def test_the_copied_request_is_answered(hub, browser, token, tmp_path, kind) -> None:
    make, expected = KINDS[kind]
    hub.cli("model", "push", *map(str, make(tmp_path)), "--name", kind, "--sites", "hub", timeout_s=800)
    await browser.call("Browser.setDownloadBehavior", behavior="allow", downloadPath=str(tmp_path))
    await browser.call("Page.setDownloadBehavior", behavior="allow", downloadPath=str(tmp_path))
    await open_model(browser, kind)
    await browser.click(".request .test")
    await shows(browser, "and answers this one" if kind == "upstream" else "The model answers this request.")
    for title in await texts(browser, ".request .link"):
        await browser.click(".request .link")
        wait_for((tmp_path / title.removeprefix("Download ")).exists)
    for language in LANGUAGES:
        text = await copy_request(browser, language)
        assert f"http://{hub.http}/" in text
        printed = await run_copied(text, language, tmp_path, ATOLL_TOKEN=token)
        assert expected in printed
        assert language != "curl" or printed.endswith("status 200")
    await check_both_widths(browser, f"model-{kind}")


async def test_at_a_site_that_needs_no_token_the_request_has_none(sites, browser, tmp_path) -> None:
    hub, shop = sites
    await browser.go(shop.json("ui")["url"] + "/models/chat")
    await browser.until("document.querySelector('.request-code').innerText")
    for language in LANGUAGES:
        text = await copy_request(browser, language)
        assert f"http://{shop.http}/" in text
        assert "TOKEN" not in text
        assert "atoll" in (await run_copied(text, language, tmp_path)).lower()  # the model samples its first word
    await browser.go(hub.json("ui")["url"] + "/models")
    await browser.until("!!document.querySelector('.models-table')")


async def test_a_chat_remembers_its_turns_and_needs_no_mouse(browser) -> None:
    await open_model(browser, "chat")
    await browser.run(
        "{ const real = fetch; window.sent = [];"
        " window.fetch = (url, more) => (url.includes('/ask') && sent.push(JSON.parse(more.body)), real(url, more)) }"
    )
    await tab_to(browser, "#trial-question")
    for count, message in enumerate(("What is the capital of France? Be <b>brief</b>.", "And of Italy?"), 1):
        await browser.press(message, "Enter")
        await browser.until(f"document.querySelectorAll('.turn.model:not([aria-busy])').length === {count}")
    answers = await browser.run("[...document.querySelectorAll('.turn.model')].map((one) => one.textContent)")
    assert "Paris" in answers[0]
    assert [turn["content"] for turn in await browser.run("sent[1].messages")][1:] == [answers[0], "And of Italy?"]
    assert not await browser.run("!!document.querySelector('.chat b')")
    await check_both_widths(browser, "model-conversation")

    await tab_to(browser, ".new-chat")
    await browser.press("Enter")
    await browser.run("document.querySelector('#trial-label').value = 'FR'")
    await browser.press("Hello", "Enter")
    await browser.until("!!document.querySelector('.trial .problem')")
    assert len(await browser.run("sent[2].messages")) == 1
    assert await browser.run("document.querySelector('#trial-question').value") == "Hello", "it is not lost"

    await browser.run("document.querySelector('#trial-label').value = ''")
    await browser.click(".trial .choice button:nth-child(2)")
    await tab_to(browser, "#trial-prompt")
    await browser.press("One, two, three,")
    await browser.click(".trial [type=submit]")
    await browser.until("document.querySelector('.trial > .answer').innerText.includes('four')")
    await browser.run("document.querySelector('.trial [type=submit] + button').click()")


async def test_the_form_embeds_with_an_upstream(browser) -> None:
    await open_model(browser, "upstream")
    await browser.click(".trial .choice button:nth-child(3)")
    await tab_to(browser, "#trial-texts")
    await browser.press("An atoll")
    await browser.click(".trial [type=submit]")
    await browser.until("document.querySelector('.trial > .answer').textContent.includes('0.25')")


def deployment(hub) -> dict:
    return hub.json("get", "deployment", "times")["documents"][0]["content"]


async def test_versions_and_placement_are_changed_and_rolled_back(hub, browser) -> None:
    for factor in (2, 3):
        hub.cli("model", "push", str(times_model(hub.folder, factor)), "--name", "times", "--sites", "hub,shop")
    await open_model(browser, "times")
    await check_both_widths(browser, "model-versions")
    await tab_to(browser, "[data-action='Serve version 1']")
    await browser.press("Enter")
    assert await shown_commands(browser) == ["atoll model deploy times:1"]
    await tab_to(browser, SUBMIT)
    await browser.press("Enter")
    await finish(browser)
    assert deployment(hub) == {"version": "1", "sites": ["hub", "shop"]}

    await browser.click("[data-action='Roll back']")
    await shows(browser, 'version: "1" -> "2"')
    assert deployment(hub)["version"] == "1", "it only shows the change"
    await check_both_widths(browser, "model-rollback")
    await browser.click(SUBMIT)
    await finish(browser)
    assert deployment(hub)["version"] == "2"

    await browser.until("document.querySelector('.versions .good + .why').innerText === 'ready at 2 sites'")
    await begin(browser, TIMES, "Change the placement", sites="hub")
    await shows(browser, "shop would lose times")
    await check_both_widths(browser, "model-placement")
    await finish(browser, "warned")
    assert deployment(hub)["sites"] == ["hub", "shop"], "it was not confirmed"
    await act(browser, TIMES, "Change the placement", sites="hub")
    assert deployment(hub) == {"version": "2", "sites": ["hub"]}
    await act(browser, TIMES, "Change the placement", sites="", **{"replicas-max": "2"})
    assert deployment(hub) == {"version": "2", "replicas_max": 2}
    await shows(browser, "1 to 2, by demand")
    await act(browser, TIMES, "Change the placement", **{"replicas-max": ""})
    assert deployment(hub) == {"version": "2"}


async def test_a_rollout_is_paused_resumed_and_taken_back(hub, browser) -> None:
    waves = '[deployment.times]\nversion = "1"\n[deployment.times.rollout]\nwaves = [50]\nobserve_s = 3600'
    hub.cli("apply", "-", text=waves)
    await act(browser, TIMES, "Pause")
    assert deployment(hub)["rollout"]["is_paused"]
    hub.cli("model", "deploy", "times", "--sites", "hub,shop")
    assert deployment(hub)["rollout"]["is_paused"], "a change of the placement keeps the pause"
    await act(browser, TIMES, "Resume")
    assert "is_paused" not in deployment(hub)["rollout"]
    await act(browser, TIMES, "Go back")
    assert deployment(hub)["version"] == "2", "not just to the placement before"


async def test_a_model_is_stopped_served_again_and_removed(hub, browser) -> None:
    await act(browser, TIMES, "Stop serving")
    await shows(browser, "It is not served.")
    await act(browser, TIMES, "Serve version 2")
    assert "is_active" not in deployment(hub)
    await act(browser, TIMES, "Remove version 1")
    await browser.until("!document.querySelector('[data-action=\"Remove version 1\"]')")

    await begin(browser, TIMES, "Remove the model", name="time")
    assert await browser.run(f"{DIALOG}.dataset.state") == "form", "the name is wrong"
    assert await shown_commands(browser) == ["atoll model undeploy times", "atoll model remove times:2"]
    await browser.press("Escape")
    await act(browser, TIMES, "Remove the model", name="times")
    assert [row["content"]["is_retired"] for row in hub.json("get", "model", "times:2")["documents"]] == [True]
    await shows(browser, "It was removed.")
    await check_both_widths(browser, "model-removed")


async def test_the_model_of_a_training_job_is_moved_and_removed(hub, browser) -> None:
    submit_job(hub, rounds=1, sites_min=1, publish="trained", publish_if_worse=True)
    await browser.run("location.hash = '#/models/trained'")
    await browser.until("!!document.querySelector('.versions .good')")
    await shows(browser, "The training job that published it")
    told = await act(browser, "#/models/trained", "Change the placement", sites="hub, shop")
    assert "when a training job publishes another" in told
    await shows(browser, "ready at 2 sites")
    await act(browser, "#/models/trained", "Remove the model", name="trained")
    await shows(browser, "It was removed.")
