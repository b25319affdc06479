"""Two real sites, of which one collects: what it keeps, how samples get labels, what jobs read, and forgetting."""

import contextlib
import io
import json
import os
import signal
import urllib.error
import urllib.request
import zipfile

import aiohttp
import numpy as np
import pytest
import tritonclient.grpc as triton
from chromium import Chromium
from daemon_cluster import that_met, wait_for
from page_client import signed_in
from PIL import Image
from streams.stream_sites import PEOPLE, apply_stream, has_stream_worker, push_code, stop_stream, table, wait_for_reason

from agent.logic.training.trainer_messages import LocalData
from agent.workers.data.local_data import read_local_data
from tests.cameras import clip

pytestmark = [pytest.mark.process, pytest.mark.timeout(400)]

MOOD = """
def answer(text: str) -> dict:
    return {"label": "good", "score": 0.6}
"""
OUTER = """
def answer(text: str, models) -> str:
    models.mood(text=text)
    return "done"
"""
BLIND = """
from PIL.Image import Image

def answer(image: Image) -> list:
    return []
"""
MARKUP = "<img src=x onerror=alert(1)>"


def configure(shop, **texts):
    texts = {"collect": "mood", "classes": ["good", "bad"], "samples_per_day": 1_000_000} | texts
    shop.configure(
        table("serving.code", allowed="signers", processes=1)
        + table("page", host=shop.host)
        + table("sources.door", url=clip())
        + (table("datasets.texts", **texts) if texts["collect"] else "")
        + table("datasets.door", collect="blind", teacher="people", classes=["person", "dog"], samples_per_day=200_000),
        listen="grpc_port = 8001",
    )


@pytest.fixture(scope="module")
def sites():
    with that_met({"shop": "DE", "other": "DE"}, lambda site: site.name == "shop" and configure(site)) as both:
        for name, code in (("mood", MOOD), ("outer", OUTER), ("blind", BLIND)):
            push_code(both[0], name, code, "--sites", "shop", "--no-check")
        for name in ("mood", "outer", "blind"):
            wait_for(lambda name=name: post(both[1], f"{name}/ready", None)[0] == 200, 90, name, both)
        wait_for(lambda: both[0].get("/1/samples")["datasets"], 60, "the worker runs", both)
        yield both


@pytest.fixture
def shop(sites):
    return sites[0]


def post(site, path, body, token="", **headers):
    """Return the status, the answer and the request's id."""
    data = json.dumps(body).encode() if isinstance(body, dict) else body
    headers = {f"Atoll-{key.replace('_', '-')}": value for key, value in headers.items()}
    if token:
        headers["Authorization"] = f"Bearer {token}"
    try:
        response = urllib.request.urlopen(urllib.request.Request(f"http://{site.http}/v2/models/{path}", data, headers))
    except urllib.error.HTTPError as error:
        response = error
    with response:
        return response.status, response.read().decode(), response.headers["Atoll-Request-Id"]


def ask(site, model, body, **headers):
    status, text, request_id = post(site, f"{model}/ask", body, **headers)
    assert status == 200, text
    return request_id


def feedback(site, model, request_id, label, **headers):
    return post(site, f"{model}/feedback", {"id": request_id, "label": label}, **headers)[:2]


def samples(site, name, labeller=""):
    return site.get(f"/1/samples/{name}", labeller=labeller)["samples"]


def files_with(site, content):
    found = []
    for file in site.folder.rglob("*"):
        with contextlib.suppress(OSError):  # a folder, a socket, or a journal that has just gone
            found += [file.name] * (content in file.read_bytes())
    return sorted(found)


def as_jobs_read(site, name, classes, *columns):
    tables = read_local_data(LocalData(str(site.state_dir / "samples" / name / "labelled")), classes)
    return [row for table in tables for row in zip(*(table[column] for column in columns), strict=True)]


def test_requests_of_another_site_are_never_kept_even_through_nested_calls(sites):
    shop, other = sites
    foreign = ask(other, "mood", b"foreign direct")
    ask(other, "outer", b"foreign nested")
    ask(shop, "outer", b"own nested")
    assert feedback(shop, "mood", ask(shop, "mood", b"own direct"), "bad") == (200, '{"labelled":1}')
    assert [sample["cells"] for sample in samples(shop, "texts")] == [{"text": "own nested"}]
    assert feedback(shop, "mood", foreign, "bad")[0] == 404
    assert files_with(shop, b"foreign direct") == files_with(shop, b"foreign nested") == []

    status, text = feedback(other, "mood", foreign, "bad")
    assert (status, "collect" in text) == (404, True)
    assert "learning worker" not in str(other.get("/1/status")["processes"])
    assert not (other.state_dir / "samples").exists()
    assert "no dataset 'texts' collects at this site" in other.cli("label", "texts", ok=False).stderr


def test_feedback_labels_only_the_applications_own_request_also_after_a_kill(shop):
    request_id = ask(shop, "mood", b"card 4111-secret", application="till")
    assert feedback(shop, "mood", request_id, "bad", application="kiosk")[0] == 404
    status, text = feedback(shop, "mood", request_id, "baad", application="till")
    assert (status, "the classes are good, bad" in text) == (400, True)
    os.kill(shop.pid_of("learning worker"), signal.SIGKILL)
    wait_for(lambda: feedback(shop, "mood", request_id, "Good", application="till")[0] == 200, 60, "feedback", [shop])
    till, kiosk = (
        shop.json("app", "token", "create", name, "--scope", "infer:*")["token"] for name in ("till", "kiosk")
    )
    assert feedback(shop, "mood", request_id, "good", token=kiosk, application="till")[0] == 404
    assert feedback(shop, "mood", request_id, "good", token=till)[0] == 200
    assert feedback(shop, "mood", request_id, "good", application="till")[0] == 200, "a back office needs no token here"

    with triton.InferenceServerClient(f"{shop.host}:8001") as client:
        text = triton.InferInput("text", [1], "BYTES").set_data_from_numpy(np.array([b"over grpc"], object))
        client.infer("mood", [text], request_id="order-7")
    assert feedback(shop, "mood", "order-7", "bad")[0] == 200
    expected = [("card 4111-secret", 0), ("over grpc", 1), ("own direct", 1)]
    wait_for(lambda: "labelled" in files_with(shop, b"over grpc"))
    assert sorted(as_jobs_read(shop, "texts", {"label": ["good", "bad"]}, "text", "label")) == expected


def test_a_forgotten_row_is_in_no_file_and_feedback_does_not_bring_it_back(shop):
    request_id = ask(shop, "mood", b"card 4111-secret")
    wait_for(lambda: len(samples(shop, "texts")) == 2)
    assert "--all" in shop.cli("dataset", "forget", "texts", ok=False).stderr
    assert "no sample has the column" in shop.cli("dataset", "forget", "texts", "--where", "txt=a", ok=False).stderr
    assert shop.json("dataset", "forget", "texts", "--before", "2020-01-01", "--dry-run")["forgotten"] == 0
    command = ("dataset", "forget", "texts", "--where", "text=card 4111-secret")
    assert "Would forget 2 of 5" in shop.cli(*command, "--dry-run").stdout
    assert files_with(shop, b"4111-secret") == ["labelled", "samples.db"]
    assert shop.json(*command).items() >= {"forgotten": 2, "labelled": 1, "left": 3}.items()
    assert feedback(shop, "mood", request_id, "bad")[0] == 404
    assert files_with(shop, b"4111-secret") == []


def test_frames_that_moved_without_a_box_are_kept_and_labelled_in_cvat(shop, tmp_path):
    apply_stream(shop, "visitors", source="door", model="blind", events="tracks")
    wait_for(lambda: len(samples(shop, "door")) >= 8, 90, "frames are kept", [shop])
    stop_stream(shop, "visitors")
    wait_for(lambda: not has_stream_worker(shop))
    assert {sample["reason"] for sample in samples(shop, "door")} == {"missed", "random"}
    wait_for_reason(shop, "teacher people does not label door")

    shop.cli("dataset", "export", "door", str(tmp_path / "out"))
    first, second, *_ = (path.name for path in (tmp_path / "out").iterdir())

    def imported(label, *options):
        with zipfile.ZipFile(tmp_path / "job.zip", "w") as archive:
            box = f'<box label="{label}" xtl="10" ytl="20" xbr="30" ybr="60"/>'
            images = (
                f'<image name="{a}" width="320" height="180">{b}</image>' for a, b in ((second, ""), (first, box))
            )
            archive.writestr("annotations.xml", f"<annotations>{''.join(images)}</annotations>")
        done = shop.cli("dataset", "import", "door", str(tmp_path / "job.zip"), *options, ok=label == "dog")
        return done.stdout + done.stderr, {
            sample["file"]: sample["label"] for sample in samples(shop, "door", "import")
        }

    text, labels = imported("cat", "--empty")
    assert ("unknown class 'cat'" in text, labels) == (True, {})
    assert imported("dog", "--empty")[1] == {first: [{"label": "dog", "box": [20, 40, 60, 120]}], second: []}


def test_a_teacher_labels_the_rest_and_jobs_read_its_boxes(shop):
    shop.cli("model", "push", str(PEOPLE), "--name", "people", "--sites", "shop")
    wait_for(lambda: not samples(shop, "door"), 90, "the teacher has labelled", [shop])
    taught = samples(shop, "door", "model")
    assert all(sample["label"] and sample["teacher"] == "people" for sample in taught)
    wait_for(lambda: all("annotations.json" in files_with(shop, sample["id"].encode()) for sample in taught))
    rows = as_jobs_read(shop, "door", {"labels": ["person", "dog"]}, "image", "boxes")
    assert {tuple(image.shape) for image, _ in rows} == {(3, 360, 640)}
    expected = [[], [[20, 40, 60, 120]], *([box["box"] for box in sample["label"]] for sample in taught)]
    assert sorted(boxes.double().round(decimals=1).tolist() for _, boxes in rows) == sorted(expected)


def test_a_photo_is_kept_upright_without_its_tags_and_forgotten_with_its_links(shop):
    exif, photo = Image.Exif(), io.BytesIO()
    exif.update({0x0112: 6, 0x013B: "Photographer Ada"})
    Image.effect_noise((80, 60), 50).save(photo, "jpeg", exif=exif)
    request_id = ask(shop, "blind", photo.getvalue())
    assert feedback(shop, "blind", request_id, [{"label": "dog", "box": [0.1, 0.1, 0.5, 0.5]}])[0] == 400
    assert feedback(shop, "blind", request_id, [{"label": "dog", "box": [5, 5, 50, 70]}])[0] == 200
    (kept,) = samples(shop, "door", "application")
    assert (kept["width"], kept["height"], files_with(shop, b"Photographer Ada")) == (60, 80, [])
    content = b"".join(shop.admin.download(f"/1/samples/door/pictures/{kept['id']}"))
    wait_for(lambda: len(files_with(shop, content)) == 2)
    shop.cli("dataset", "forget", "door", "--request", request_id)
    assert files_with(shop, content) == files_with(shop, kept["id"].encode()) == []


def test_a_viewer_gets_no_samples(shop):
    browser, page = signed_in(shop, "--read-only")
    for path in ("texts", f"door/pictures/{samples(shop, 'door', 'model')[0]['id']}"):
        with pytest.raises(urllib.error.HTTPError, match="403") as refused:
            browser.open(f"{page}/1/samples/{path}")
        refused.value.close()


@pytest.mark.system
async def test_a_person_labels_classes_and_boxes_in_the_browser(shop, tmp_path):
    async def keys(*names, modifiers=0):
        for key in names:
            await browser.call("Input.dispatchKeyEvent", type="keyDown", key=key, modifiers=modifiers)

    async def shown(text):
        await browser.until(f"document.querySelector('main').textContent.includes({json.dumps(text)})")

    ask(shop, "mood", MARKUP.encode())
    wait_for(lambda: len(samples(shop, "texts")) == 2)
    first, second, *_ = samples(shop, "door", "model")
    async with aiohttp.ClientSession() as http:
        browser = await Chromium.start(http, tmp_path / "profile")
        try:
            await browser.show(1280, 800)
            await browser.go(shop.json("label", "texts", "--labeller", "anna")["url"])
            await shown(MARKUP)
            await browser.picture(tmp_path / "classes.png")
            for key, text in (
                ("1", "own nested"),
                ("b", "By a person: good"),
                ("2", "own nested"),
                ("Enter", "No further"),
            ):
                await keys(key)
                await shown(text)
            labels = {sample["cells"]["text"]: sample["label"] for sample in samples(shop, "texts", "person")}
            assert labels == {MARKUP: "bad", "own nested": "good"}

            assert await browser.run("document.querySelectorAll('nav a').length") == 1
            await browser.go("about:blank")
            await browser.go(shop.json("label", "texts")["url"])
            await shown("No further")
            await browser.click("nav a[href='#/label']")
            await shown("blind")
            await browser.click("tbody button")
            await shown("door at shop")
            await browser.click(".choice button:nth-child(2)")
            await shown("Model-labelled (teacher: people)")
            await browser.until("document.querySelector('.boxes img').naturalWidth")
            await keys(" ", "x", "n", "ArrowRight", "2")
            await keys("ArrowDown", modifiers=8)
            area = await browser.run("document.querySelector('.boxes img').getBoundingClientRect().toJSON()")
            for kind, share in (("mousePressed", 0.3), ("mouseMoved", 0.1), ("mouseReleased", 0.1)):
                await browser.mouse(kind, area["x"] + share * area["width"], area["y"] + share * area["height"])
            await browser.picture(tmp_path / "boxes.png")
            await keys("Enter")
            await browser.until(f"document.querySelector('.sample').dataset.id === '{second['id']}'")
            (saved,) = samples(shop, "door", "person")
            assert saved["label"] == [
                *first["label"][1:],
                {"label": "dog", "box": [292, 144, 356, 220]},
                {"label": "dog", "box": pytest.approx([64, 36, 192, 108], abs=1)},
            ]
            await browser.show(390, 800, is_dark=True)
            await keys("n")
            await browser.run("document.querySelector('.boxes .selected').style.left = '99%'")  # its caption sticks out
            await browser.picture(tmp_path / "phone.png")
            assert await browser.run("document.documentElement.scrollWidth") <= 390
            await keys("f")
            await browser.click("dialog button:last-child")
            await browser.until(f"document.querySelector('.sample').dataset.id !== '{second['id']}'")
            assert files_with(shop, second["id"].encode()) == browser.errors == []
        finally:
            await browser.close()


def test_a_teacher_labels_texts_and_its_own_calls_are_not_kept(shop):
    for unlabelled in samples(shop, "texts"):  # left over if the browser's test has not run
        shop.cli("dataset", "forget", "texts", "--request", unlabelled["request"])
    configure(shop, teacher="outer", classes=["good", "bad", "done"])
    shop.cli("reload")
    ask(shop, "mood", b"for the teacher")
    (taught,) = wait_for(lambda: samples(shop, "texts", "model"), 60, "the teacher has labelled", [shop])
    assert (taught["cells"], taught["label"]) == ({"text": "for the teacher"}, "done")
    assert feedback(shop, "mood", taught["request"], "bad")[0] == 200
    assert samples(shop, "texts") == samples(shop, "texts", "model") == []


def test_feedback_finds_its_request_after_a_restart(shop):
    configure(shop, samples_per_day=0)
    shop.cli("reload")
    ask(shop, "mood", b"just before", request_id="held")
    wait_for(lambda: feedback(shop, "mood", "held", "neither")[0] == 400, 60, "the worker has the request", [shop])
    shop.stop()
    shop.start().wait_ready()
    wait_for(lambda: feedback(shop, "mood", "held", "bad")[0] == 200, 60, "the feedback is taken", [shop])
    assert shop.json("dataset", "forget", "texts", "--request", "held")["waiting"] == 1
    assert files_with(shop, b"just before") == []


def test_requests_wait_through_a_kill_for_labels_from_a_file_and_then_silence_counts(shop, tmp_path):
    def counts():
        return shop.get("/1/samples")["datasets"]["texts"]

    def labels():
        found = samples(shop, "texts", "application")
        return {row["request"]: row["label"] for row in found if row["request"].startswith("late")}

    configure(shop, samples_per_day=0, feedback_days=30, silence="good")
    shop.cli("reload")
    wait_for(lambda: ask(shop, "mood", b"first") and counts()["waiting"])
    for number in range(5):
        ask(shop, "mood", b"parcel %d" % number, request_id=f"late-{number}")
    assert feedback(shop, "mood", "late-0", "bad")[0] == 200
    os.kill(shop.pid_of("learning worker"), signal.SIGKILL)
    wait_for(lambda: feedback(shop, "mood", "unknown", "bad")[0] == 404)
    assert shop.json("dataset", "forget", "texts", "--request", "late-4")["waiting"] == 1
    assert files_with(shop, b"parcel 4") == []

    command = ("dataset", "import", "texts", str(file := tmp_path / "labels.csv"))
    file.write_text("id,label\nlate-3,bad\nlate-1,baad\n")
    assert "line 3: unknown class" in shop.cli(*command, ok=False).stderr
    file.write_text("Request ID;Label\nlate-1;bad\nlate-3;\nlate-4;bad\n")
    assert shop.json(*command) == {"labelled": 1, "unlabelled": 1, "unknown": 1}
    file.write_text("text,outcome\nparcel 2,bad\n")
    shop.cli(*command, "--key", "text", "--label", "outcome")
    assert labels() == {}
    configure(shop, samples_per_day=0, feedback_days=0.000001, silence="good")
    shop.cli("reload")
    assert wait_for(labels) == {"late-0": "bad", "late-1": "bad", "late-2": "bad", "late-3": "good"}


def test_a_reload_withdraws_the_consent_and_the_samples_can_still_be_forgotten(shop):
    assert "collects the inputs of mood" in shop.cli("doctor", ok=False).stdout
    configure(shop, collect="")
    shop.cli("reload")
    wait_for_reason(shop, "data set texts no longer collects")
    assert feedback(shop, "mood", ask(shop, "mood", b"after the consent"), "bad")[0] == 404
    assert files_with(shop, b"after the consent") == []
    shop.cli("dataset", "forget", "texts", "--all")
    assert files_with(shop, b"own direct") == []
