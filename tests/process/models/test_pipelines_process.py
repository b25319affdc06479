"""Real models are pushed from Hugging Face by their names, and answer as transformers' pipelines do.

``make test-system`` pushes Whisper, and ``make prove`` all. The speech is that with which ALSA tests loudspeakers.
"""

import io
import json
import wave
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import httpx
import numpy as np
import pytest
import sklearn.datasets
import transformers
from daemon_cluster import Daemon, admit, found, running, scratch, wait_for
from huggingface_hub import InferenceClient
from openai import OpenAI
from preloaded import preloaded
from released_sites import released_program
from tritonclient import grpc

from agent.features.pipelines.workers.recordings import RATE, read_recording
from tests.effort import PROVES
from tests.unit.workers.small_pipelines import like

pytestmark = [pytest.mark.process, pytest.mark.timeout(1200)]

WHISPER = "openai/whisper-tiny"
TRIES = 4
"""Of a download."""
SOUNDS = Path("/usr/share/sounds/alsa")
SPEECH = SOUNDS / "Front_Center.wav"
PHOTOGRAPHS = sorted(Path(sklearn.datasets.__file__).with_name("images").glob("*.jpg"))
TEXT = "Angela Merkel met engineers of Siemens in São Paulo, and nobody regretted the wonderful trip."


@pytest.fixture(scope="module")
def site() -> Iterator[Daemon]:
    with scratch() as folder:
        made = found(folder, "new", extra='[serving.code]\nallowed = "none"')
        with running(made):
            made.start().wait_ready()
            yield made


@pytest.fixture(scope="module")
def whisper(site: Daemon) -> None:
    push(site, WHISPER, "whisper")


def push(site: Daemon, model: str, name: str, *options: str) -> None:
    words = ["model", "push", f"hf:{model}", "--name", name, "--timeout", "10m", *options, "--config", str(site.config)]
    for _ in range(TRIES):
        said = preloaded(for_sites=True).run(words, "", "", 1000)  # the converter needs PyTorch and its exporter
        if "cannot be downloaded" not in said.stderr:
            break
    print(said.stdout)  # noqa: T201 - shown with a failure
    assert said.returncode == 0, said.stderr + site.log()
    assert ("compared with transformers: the same" in said.stdout) != ("--no-check" in options)
    assert site.get("/1/models", model=name)["models"][0]["source"].startswith(f"hf:{model.partition('@')[0]}@")


def post(site: Daemon, name: str, **fields: Any) -> httpx.Response:
    """Send a form, as ``curl -F`` does."""
    parts = {
        key: (None, value if isinstance(value, bytes | str) else json.dumps(value)) for key, value in fields.items()
    }
    return httpx.post(f"http://{site.http}/v2/models/{name}/ask", files=parts, timeout=600, trust_env=False)


def ask(site: Daemon, name: str, **fields: Any) -> Any:
    answer = post(site, name, **fields)
    assert answer.is_success, answer.text
    return answer.json()


def through_grpc(site: Daemon, name: str, field: str, items: list, shape: tuple[int, ...]) -> Any:
    given = grpc.InferInput(field, shape, "BYTES").set_data_from_numpy(np.array(items, object).reshape(shape))
    with grpc.InferenceServerClient(f"{site.host}:8001") as client:
        return json.loads(client.infer(name, [given]).as_numpy("output").item())


def long_speech(times: int = 1) -> bytes:
    """Return so many times 40 s, in which every five seconds a loudspeaker is named."""
    sounds = (read_recording(path.read_bytes(), lambda: None) for path in sorted(SOUNDS.glob("*_*.wav")))
    padded = [np.pad(sound, (0, 5 * RATE - len(sound))) for sound in sounds]
    return recording(*padded * times)


@pytest.fixture(scope="module")
def hears() -> Any:
    pipeline = transformers.pipeline("automatic-speech-recognition", WHISPER)
    return lambda file, **options: pipeline(read_recording(file, lambda: None), **options)


@pytest.mark.usefixtures("whisper")
def test_speech_is_transcribed_as_by_transformers(site: Daemon, hears: Any) -> None:
    speech = SPEECH.read_bytes()
    assert "front" in (wanted := hears(speech))["text"].lower()
    assert ask(site, "whisper", audio=speech) == wanted
    url, parts = f"http://{site.http}/v2/models/whisper/ask", [("audio", recording(np.zeros(RATE))), ("audio", speech)]
    assert httpx.post(url, files=parts, timeout=600, trust_env=False).json() == [{"text": ""}, wanted]
    client = InferenceClient(url, token="hf_of_a_login")
    assert client.automatic_speech_recognition(speech).text == wanted["text"]
    timed = {"return_timestamps": True, "generation_parameters": {"num_beams": 1}}
    assert client.automatic_speech_recognition(speech, extra_body=timed).chunks[0].timestamp[0] == 0
    if PROVES:
        prompt = transformers.AutoTokenizer.from_pretrained(WHISPER).get_prompt_ids("FRONT LEFT!", "pt")
        assert ask(site, "whisper", audio=speech, prompt="FRONT LEFT!") == hears(speech, prompt_ids=prompt)
        for options in (
            {"return_timestamps": True},
            {"language": "german"},
            {"language": "fr", "task": "translate", "num_beams": 1},
        ):
            assert ask(site, "whisper", audio=speech, **options) == like(hears(speech, **options))


@pytest.mark.parametrize("beams", [1, 5])
@pytest.mark.usefixtures("whisper")
@pytest.mark.prove
def test_a_long_recording_gets_the_times_of_transformers(site: Daemon, hears: Any, beams: int) -> None:
    speech, options = long_speech(), {"return_timestamps": True, "num_beams": beams}
    answer = ask(site, "whisper", audio=speech, **options)
    assert answer == like(hears(speech, **options))
    assert answer["chunks"][-1]["timestamp"][1] > 35


@pytest.mark.usefixtures("whisper")
def test_openais_client_gets_text_segments_and_subtitles(site: Daemon) -> None:
    with OpenAI(base_url=f"http://{site.http}/v1", api_key="none", max_retries=0) as client:
        assert [model.id for model in client.models.list()] == ["whisper"]

        def transcribe(options: dict[str, Any]) -> Any:
            return client.audio.transcriptions.create(model="whisper", file=SPEECH, **options)

        with ThreadPoolExecutor() as threads:
            verbose, subtitles = threads.map(
                transcribe,
                (
                    {"response_format": "verbose_json", "timestamp_granularities": ["segment"]},
                    {"response_format": "srt", "language": "en"},
                ),
            )
    assert verbose.text.lower().startswith("front center")
    assert (verbose.language, round(verbose.duration, 1)) == ("english", 1.4)
    assert [(segment.start, segment.text.strip()) for segment in verbose.segments] == [(0, verbose.text)]
    assert subtitles.startswith("1\n00:00:00,000 --> 00:00:0")
    assert subtitles.endswith(f"\n{verbose.text}\n\n")


@pytest.mark.usefixtures("whisper")
@pytest.mark.filterwarnings("ignore:deprecated")  # OpenAI is ending its own translations
def test_openais_client_may_send_a_locale_a_temperature_and_ask_for_a_stream_or_english(site: Daemon) -> None:
    asked = {"model": "whisper", "file": SPEECH}
    with OpenAI(base_url=f"http://{site.http}/v1", api_key="none", max_retries=0) as client:
        delta, done = client.audio.transcriptions.create(
            **asked, language="en-US", temperature=0.01, chunking_strategy="auto", stream=True
        )
        english = client.audio.translations.create(**asked, response_format="verbose_json")
    assert delta.delta == done.text
    assert "front" in done.text.lower()
    assert (english.task, english.language) == ("translate", "english")
    type(english).model_validate(english.to_dict())  # it has all fields of OpenAI's


def recording(*parts: np.ndarray) -> bytes:
    with wave.open(file := io.BytesIO(), "wb") as written:
        written.setparams((1, 2, RATE, 0, "NONE", ""))
        written.writeframes((np.concatenate(parts) * 32767).astype("<i2"))
    return file.getvalue()


@pytest.mark.usefixtures("whisper")
def test_silence_noise_and_hum_have_no_words_and_no_language(site: Daemon) -> None:
    noise = np.random.default_rng(0).normal(0, 0.01, 30 * RATE)  # the model takes it for Norwegian
    for samples in (np.zeros(5 * RATE), np.sin(np.arange(5 * RATE) / 51) / 50):
        assert ask(site, "whisper", audio=recording(samples)) == {"text": ""}
    quiet = read_recording(SPEECH.read_bytes(), lambda: None) / 10
    found = ask(site, "whisper", audio=recording(noise, quiet, noise[:RATE] * 0), verbose_json=True, num_beams=1)
    assert (found["language"], found["text"].lower()[:5]) == ("english", "front")
    assert found["segments"][0]["start"] >= 30


@pytest.mark.usefixtures("whisper")
@pytest.mark.prove
def test_the_probabilities_of_a_segment_are_those_of_transformers(site: Daemon) -> None:
    speech = SPEECH.read_bytes()
    (segment,) = ask(site, "whisper", audio=speech, verbose_json=True, language="en", num_beams=1)["segments"]
    model = transformers.WhisperForConditionalGeneration.from_pretrained(WHISPER)
    processor = transformers.WhisperProcessor.from_pretrained(WHISPER)
    heard = processor(read_recording(speech, lambda: None), sampling_rate=RATE, return_tensors="pt").input_features
    wanted = model.generate(
        heard,
        language="en",
        return_timestamps=True,
        return_dict_in_generate=True,
        output_scores=True,
        force_unique_generate_call=True,
    )
    steps = model.compute_transition_scores(wanted.sequences, wanted.scores, normalize_logits=True)
    assert segment["avg_logprob"] == pytest.approx(steps.mean().item(), abs=1e-3)
    first = model(heard, decoder_input_ids=wanted.sequences[:, :1]).logits[0, 0].softmax(-1)
    no_speech = processor.tokenizer.convert_tokens_to_ids("<|nocaptions|>")
    assert segment["no_speech_prob"] == pytest.approx(first[no_speech].item(), abs=1e-4)


@pytest.mark.parametrize(
    ("fields", "told"),
    [
        ({"audio": b"Hello"}, "the file is no recording"),
        ({"audio": b"", "language": "xx"}, "language is none of"),
        ({"audio": b"", "num_beams": 99}, "num_beams is not from 1 to 8"),
        ({"audio": b"", "temperature": 3}, "temperature is not from 0 to 1"),
        ({"audio": b"", "return_timestamps": "word"}, "is not true or false"),
        ({"file": b""}, "whisper takes audio, return_timestamps"),
    ],
)
@pytest.mark.usefixtures("whisper")
def test_wrong_input_is_explained(site: Daemon, fields: dict, told: str) -> None:
    answer = post(site, "whisper", **fields)
    assert (answer.status_code, told in answer.text) == (400, True), answer.text


@pytest.mark.usefixtures("whisper")
def test_a_deadline_ends_the_work_on_a_recording(site: Daemon) -> None:
    (worker,) = (child for child in site.children() if "pipeline_worker" in " ".join(child.cmdline()))
    answer = httpx.post(
        f"http://{site.http}/v2/models/whisper/ask",
        content=long_speech(12),
        headers={"Atoll-Deadline-Ms": "1500"},
        timeout=600,
        trust_env=False,
    )
    assert answer.status_code == 504, answer.text
    before_s = worker.cpu_times().user
    wait_for(lambda: worker.cpu_percent(0.5) < 2, 300, "the worker is idle", (site,))
    assert worker.cpu_times().user - before_s < 5, "all of the recording takes 20 s"


@pytest.mark.usefixtures("whisper")
def test_the_worker_is_confined_and_has_no_pytorch(site: Daemon) -> None:
    (worker,) = (child for child in site.children() if "pipeline_worker" in " ".join(child.cmdline()))
    libraries = " ".join(mapping.path for mapping in worker.memory_maps())
    assert "onnxruntime" in libraries
    assert "torch" not in libraries
    assert "Seccomp:\t2" in Path(f"/proc/{worker.pid}/status").read_text()


@pytest.mark.usefixtures("whisper")
def test_a_released_site_forwards_requests_and_never_loads_the_model(site: Daemon) -> None:
    old = admit(site, "old", extra=f'[discovery]\nseeds = ["{site.host}:7411"]\n')
    old.program = released_program(old.folder / "released")
    with running(old):
        old.start().wait_ready(120)
        ready = f"http://{old.http}/v2/models/whisper"
        wait_for(
            lambda: httpx.get(ready, trust_env=False, timeout=60).is_success, 120, "it knows the model", (site, old)
        )
        answer = post(old, "whisper", audio=SPEECH.read_bytes(), num_beams=1, language="en")
        assert answer.headers["Atoll-Served-By"] == "new", answer.text
        assert "front" in answer.json()["text"].lower()


def test_models_of_other_kinds_are_pushed_by_their_names(site: Daemon) -> None:
    models = {"file": "Xenova/all-MiniLM-L6-v2@main/onnx/model_quantized.onnx"}
    if PROVES:
        models |= {"vectors": "sentence-transformers/all-MiniLM-L6-v2", "chat": "HuggingFaceTB/SmolLM2-135M-Instruct"}
    for name, model in models.items():
        push(site, model, name, "--no-check")


@pytest.mark.parametrize(
    ("task", "model", "options"),
    [
        ("text-classification", "distilbert/distilbert-base-uncased-finetuned-sst-2-english", {"top_k": None}),
        ("token-classification", "dslim/bert-base-NER", {"aggregation_strategy": "first"}),
        ("image-classification", "microsoft/resnet-50", {"top_k": 2}),
        ("image-classification", "google/vit-base-patch16-224", {"top_k": 2}),
    ],
)
@pytest.mark.prove
def test_a_real_model_answers_as_its_pipeline(site: Daemon, task: str, model: str, options: dict) -> None:
    push(site, model, name := model.partition("/")[2][:20])
    theirs = transformers.pipeline(task, model)
    for given in PHOTOGRAPHS if task.startswith("image") else (TEXT, "Dull, said Tom."):
        field = {"image": given.read_bytes()} if isinstance(given, Path) else {"text": given}
        for more in ({}, options):
            assert ask(site, name, **field, **more) == like(theirs(str(given), **more))


@pytest.mark.prove
def test_int8_answers_alike_alone_in_lists_from_many_clients_and_at_a_released_site(site: Daemon) -> None:
    model, texts = "distilbert/distilbert-base-uncased-finetuned-sst-2-english", [TEXT[at:] for at in range(0, 80, 4)]
    old = admit(site, "former", extra=f'[discovery]\nseeds = ["{site.host}:7411"]\n')
    old.program = released_program(old.folder / "released", "e815cd27")
    path = "/v2/models/rounded/ask"
    with running(old), httpx.Client(timeout=600, trust_env=False) as client:
        old.start().wait_ready(120)
        wait_for(lambda: "former" in site.cli("members").stdout, 120, "it has joined", (site, old))
        push(site, model, "rounded", "--precision", "int8", "--sites", "new,former")

        def own_answer() -> Any:
            answer = post(old, "rounded", text=TEXT)
            return answer.headers.get("Atoll-Served-By") == "former" and answer.json()

        released = wait_for(own_answer, 120, "it answers itself", (site, old))
        assert client.post(f"http://{old.http}{path}", json=[TEXT]).status_code == 400
    alone = [ask(site, "rounded", text=text)[0] for text in texts]
    assert released == alone[:1]
    assert httpx.post(f"http://{site.http}{path}", json=texts, timeout=600, trust_env=False).json() == alone
    tensor = {"name": "text", "datatype": "BYTES", "shape": [len(texts)], "data": texts}
    url = f"http://{site.http}/v2/models/rounded/infer"
    (output,) = httpx.post(url, json={"inputs": [tensor]}, timeout=600, trust_env=False).json()["outputs"]
    assert json.loads(output["data"][0]) == alone
    for shape in ((len(texts),), (2, 1), (1, 1, 1), (0,)):
        assert through_grpc(site, "rounded", "text", texts[: shape[0]], shape) == alone[: shape[0]]
    with ThreadPoolExecutor(8) as threads:
        assert [*threads.map(lambda text: ask(site, "rounded", text=text)[0], texts)] == alone
    wanted = transformers.pipeline("text-classification", model)(texts)
    for ours, expected in zip(alone, wanted, strict=True):  # the same error of a logit moves an unsure score further
        assert ours == expected | {
            "score": pytest.approx(expected["score"], abs=0.05 if expected["score"] > 0.9 else 0.15)
        }


@pytest.mark.timeout(3600)  # the model has 400 million weights
@pytest.mark.prove
def test_labels_of_the_request_are_rated_as_by_transformers_and_a_released_site_forwards(site: Daemon) -> None:
    task, model = "zero-shot-classification", "facebook/bart-large-mnli"
    old = admit(site, "earlier", extra=f'[discovery]\nseeds = ["{site.host}:7411"]\n')
    old.program = released_program(old.folder / "released", "e815cd27")  # it has pipelines, but not this task
    with running(old):
        old.start().wait_ready(120)
        wait_for(lambda: "earlier" in site.cli("members").stdout, 120, "it has joined", (site, old))
        options = "--name", "bart", "--task", task, "--sites", "new,earlier", "--timeout", "15m"
        said = site.cli("model", "push", f"hf:{model}", *options, ok=False, timeout_s=3000)
        print(said.stdout, said.stderr)  # noqa: T201 - shown with a failure
        assert "compared with transformers: the same" in said.stdout
        assert "earlier refuses bart:1" in said.stderr
        assert f"this site does not have the task '{task}'" in said.stderr
        assert "until that site is upgraded" in said.stderr
        wait_for(lambda: post(old, "bart", text="A", candidate_labels="b").is_success, 600, "served", (site, old))
        forwarded = post(old, "bart", text=TEXT, candidate_labels="politics, cooking")
    theirs = transformers.pipeline(task, model)
    assert forwarded.headers["Atoll-Served-By"] == "new"
    assert forwarded.json() == like(theirs(TEXT, "politics, cooking"))
    for text, options in (
        (TEXT, {"candidate_labels": ["travel", "cooking", "industry"], "multi_label": True}),
        ("Dull </s> said Tom.", {"candidate_labels": ["bored", "glad"], "hypothesis_template": "Tom is {}."}),
    ):
        wanted = like(theirs(text, **options))
        assert ask(site, "bart", text=text, **options) == wanted
        url = f"http://{site.http}/v2/models/bart/ask"
        assert httpx.post(url, json={"text": text, **options}, timeout=600, trust_env=False).json() == wanted
    for wrong, told in (
        ({"text": TEXT}, "candidate_labels: expected"),
        ({"text": TEXT, "candidate_labels": []}, "not a list of one or more texts"),
        ({"text": TEXT, "candidate_labels": "a", "hypothesis_template": "{:>999999999}"}, "with one {}"),
        ({"text": TEXT * 60, "candidate_labels": "a"}, "the model takes 1024; send truncation=true"),
    ):
        answer = post(site, "bart", **wrong)
        assert (answer.status_code, told in answer.text) == (400, True), answer.text


@pytest.mark.prove
def test_questions_are_answered_as_by_the_pipeline_of_transformers_4(site: Daemon) -> None:
    """The expected answers are those of version 4.57.6; version 5 has no such pipeline."""
    push(site, "distilbert/distilbert-base-cased-distilled-squad", "squad")
    answer = ask(site, "squad", question="Where did Merkel meet the engineers?", context=TEXT)
    assert answer == like({"score": 0.719805, "start": 42, "end": 51, "answer": "São Paulo"})
    context = "The truck brings parcels on Thursday. " * 90 + TEXT
    assert ask(site, "squad", question="Whom did Merkel meet?", context=context, top_k=2) == like(
        [
            {"score": 0.542016, "start": 3438, "end": 3458, "answer": "engineers of Siemens"},
            {"score": 0.332423, "start": 3438, "end": 3471, "answer": "engineers of Siemens in São Paulo"},
        ]
    )


@pytest.mark.prove
def test_detr_finds_what_it_finds_with_the_backbone_of_timm(site: Daemon) -> None:
    """The expected answer is from the pipeline of transformers 5.27.1 with timm 1.0.32, which tests lack."""
    push(site, "facebook/detr-resnet-50", "detr")
    assert ask(site, "detr", image=PHOTOGRAPHS[0].read_bytes(), threshold=0.85) == like(
        [
            {"score": 0.872211, "label": "boat", "box": {"xmin": 13, "ymin": 280, "xmax": 20, "ymax": 285}},
            {"score": 0.856683, "label": "bird", "box": {"xmin": 422, "ymin": 276, "xmax": 426, "ymax": 281}},
            {"score": 0.975916, "label": "boat", "box": {"xmin": 67, "ymin": 295, "xmax": 75, "ymax": 302}},
        ]
    )
    assert ask(site, "detr", image=PHOTOGRAPHS[1].read_bytes()) == []
