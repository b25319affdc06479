"""Tiny models of many tasks are recognized, loaded from their blobs, and answer as transformers does."""

import io
import json
import subprocess
import sys
import wave
from base64 import b64encode

import av
import numpy as np
import pytest
import torch
import transformers as hf
from PIL import Image

from agent.features.pipelines.cli.torch_files import torch_files, torch_task
from agent.features.pipelines.workers.recordings import read_recording
from agent.features.pipelines.workers.request_loop import PipelineRequests
from agent.features.pipelines.workers.torch_pipelines.fields import as_json, as_wav
from agent.features.pipelines.workers.torch_pipelines.loading import load_pipeline
from agent.foundation.errors import UsageError
from agent.workers.runtime.code_values import write_value
from agent.workers.runtime.exceptions import LoadRefused
from tests.small_torch_models import SIZES, SQUARE, TEXT, VISION, WORDS, clip, saved, tokenizer
from tests.unit.workers.small_pipelines import like

pytestmark = [pytest.mark.prove, pytest.mark.timeout(300)]

PICTURE = Image.effect_mandelbrot((48, 40), (-2, -1, 1, 1), 20).convert("RGB")
SOUND = as_wav({"audio": np.sin(np.arange(9000) / 5), "sampling_rate": 22_050})
BOTH = {"text_config": TEXT, "vision_config": VISION}
SHORT = {"max_new_tokens": 3}


def loaded(folder, task=None, defaults=None, more_files=()):
    (folder / "site").mkdir()
    with torch_files(folder, task or torch_task(folder), defaults or {}) as (first, *shards):
        stored = json.load(first.content)
        stored["files"] |= dict.fromkeys(more_files, b64encode(b"{}").decode())
        pipeline = load_pipeline(
            json.dumps(stored).encode(), [shard.content.fileno() for shard in shards], folder / "site"
        )
    pipeline.try_sample()
    PipelineRequests(pipeline, "m", "1", "site")
    return pipeline


def assert_same(folder, task, fields, *arguments, is_named=False, **options):
    answer = loaded(folder, task if is_named else None).answer(**fields, **options)
    wanted = as_json(hf.pipeline(task, folder)(*arguments or fields.values(), **options))
    assert json.loads(write_value("json", answer)) == like(json.loads(write_value("json", wanted)))


@pytest.mark.parametrize(
    ("task", "architecture", "options"),
    [
        ("fill-mask", "BertForMaskedLM", {"targets": ["a", "b"]}),
        ("feature-extraction", "BertForMaskedLM", {}),
        ("text-classification", "BertForSequenceClassification", {}),
        ("text-classification", "BertForSequenceClassification", {"top_k": None}),
        ("zero-shot-classification", "BertForSequenceClassification", {"candidate_labels": ["a", "b"]}),
        ("token-classification", "BertForTokenClassification", {"aggregation_strategy": "simple"}),
    ],
)
def test_a_text_that_looks_like_a_path_is_read_as_a_text(tmp_path, task, architecture, options):
    saved(tmp_path, architecture, TEXT | {"initializer_range": 0.5}, tokenizer())
    assert_same(tmp_path, task, {"text": "./config.json [MASK]"}, is_named=True, **options)


def test_a_recording_is_resampled_to_the_rate_of_the_model(tmp_path):
    config = SIZES | {"conv_dim": [8] * 7, "initializer_range": 0.5}
    saved(tmp_path, "Wav2Vec2ForSequenceClassification", config, hf.Wav2Vec2FeatureExtractor(sampling_rate=8000))
    assert_same(tmp_path, "audio-classification", {"audio": SOUND}, read_recording(SOUND, lambda: None, 8000))


def test_depth_is_an_array_and_a_picture(tmp_path):
    saved(tmp_path, "GLPNForDepthEstimation", {"depths": [1] * 4, "initializer_range": 0.1}, hf.GLPNImageProcessorPil())
    assert_same(tmp_path, "depth-estimation", {"image": PICTURE})


def test_objects_are_found_by_the_labels_of_the_request(tmp_path):
    config = BOTH | {"projection_dim": 32}
    saved(tmp_path, "OwlViTForObjectDetection", config, hf.OwlViTImageProcessorPil(size=SQUARE), tokenizer())
    assert_same(tmp_path, "zero-shot-object-detection", {"image": PICTURE}, candidate_labels=["cat"], threshold=0.0)


def test_a_picture_gets_a_caption(tmp_path):
    processor = hf.BlipProcessor(hf.BlipImageProcessorPil(size=SQUARE), tokenizer())
    saved(tmp_path, "BlipForConditionalGeneration", BOTH, processor)
    assert_same(tmp_path, "image-text-to-text", {"image": PICTURE}, PICTURE, "", **SHORT)


@pytest.mark.parametrize("task", ["image-text-to-text", "any-to-any"])
def test_a_model_with_a_chat_template_gets_a_message(tmp_path, task):
    if task == "any-to-any":
        pytest.importorskip("torchvision", reason="needs the extra vision")
    template = "{% for part in messages[0].content %}{{ part.text or '[MASK]' }}{% endfor %}"
    pictures = hf.CLIPImageProcessorPil(size=SQUARE, crop_size=SQUARE)
    processor = hf.LlavaProcessor(pictures, tokenizer(), patch_size=8, chat_template=template, image_token="[MASK]")
    saved(
        tmp_path,
        "LlavaForConditionalGeneration",
        {"text_config": {**TEXT}, "vision_config": {**VISION}, "image_token_index": 4},
        processor,
    )
    message = {"role": "user", "content": [{"type": "image", "image": PICTURE}, {"type": "text", "text": "what"}]}
    (wanted,) = hf.pipeline(task, tmp_path)(text=[message], return_full_text=False, **SHORT)
    assert loaded(tmp_path, task).answer(image=PICTURE, text="what", **SHORT) == [wanted | {"input_text": "what"}]


def test_a_table_is_asked(tmp_path):
    (tmp_path / "vocab.txt").write_text("\n".join([*WORDS, "[EMPTY]"]))
    saved(tmp_path, "TapasForQuestionAnswering", TEXT, hf.TapasTokenizer(str(tmp_path / "vocab.txt")))
    assert_same(tmp_path, "table-question-answering", {"table": {"name": ["a", "b"]}, "query": "who"})


def test_a_decision_is_made(tmp_path):
    words = tokenizer()
    words.chat_template = "{% for message in messages %}{{ message.content }}{% endfor %}"
    words.add_tokens(["yes", "no", "true", "false"])
    saved(tmp_path, "LlamaForCausalLM", TEXT, words)
    fields = {"state": "late", "questions": {"refund": {"type": "noul", "instructions": "refund"}}}
    assert_same(tmp_path, "decision", fields, fields, is_named=True)


def test_speech_is_a_wav_file(tmp_path):
    config = TEXT | {"noise_scale": 0.0, "noise_scale_duration": 0.0, "upsample_initial_channel": 32, "flow_size": 8}
    saved(tmp_path, "VitsModel", config, tokenizer())
    wanted = hf.pipeline("text-to-audio", tmp_path)("hello")
    with wave.open(io.BytesIO(loaded(tmp_path).answer(text="hello"))) as sound:
        assert sound.getframerate() == wanted["sampling_rate"]
        assert np.frombuffer(sound.readframes(1 << 20), "<i2") / 32767 == pytest.approx(wanted["audio"], abs=1e-4)


def test_a_video_is_classified_by_evenly_spaced_frames(tmp_path):
    pytest.importorskip("torchvision", reason="needs the extra vision")
    processor = hf.VideoMAEVideoProcessor(size={"shortest_edge": 32}, crop_size=SQUARE)
    saved(tmp_path, "VideoMAEForVideoClassification", VISION | {"num_frames": 4}, processor)
    with av.open(file := tmp_path / "clip.mp4", "w") as video:
        stream = video.add_stream("mpeg4", width=48, height=40)
        for frame in (*(av.VideoFrame.from_image(PICTURE.rotate(30 * step)) for step in range(10)), None):
            video.mux(stream.encode(frame))
    with av.open(file) as video:
        frames = np.stack([frame.to_ndarray(format="rgb24") for frame in video.decode(video=0)])
    assert_same(tmp_path, "video-classification", {"video": file.read_bytes()}, frames)


def test_a_task_for_which_the_model_has_no_weights_is_refused(tmp_path):
    with pytest.raises(LoadRefused, match="no weights for cls"):
        loaded(saved(tmp_path, "BertModel", TEXT, tokenizer()), "fill-mask")


@pytest.mark.parametrize("defaults", [{"image": "cat.jpg"}, {"timeout": 1}, {"candidate_labels": 3}])
def test_wrong_defaults_are_refused(tmp_path, defaults):
    with pytest.raises(UsageError, match=min(defaults)):
        loaded(clip(tmp_path), defaults=defaults)


@pytest.mark.parametrize("name", ["model.py", "pytorch_model.bin", "../config.json", "adapter_config.json"])
def test_a_site_takes_only_settings_whatever_was_pushed(tmp_path, name):
    with pytest.raises(LoadRefused, match="only settings"):
        loaded(clip(tmp_path), more_files=[name])


def test_code_and_kernels_that_the_settings_name_are_not_loaded(tmp_path):
    for name, kind in (("known", "clip"), ("own", "own")):
        file = clip(tmp_path / name) / "config.json"
        named = {"model_type": kind, "auto_map": {"AutoConfig": "own.Config"}, "attn_implementation": "own/kernel"}
        file.write_text(json.dumps(json.loads(file.read_text()) | named))
    assert loaded(tmp_path / "known")._pipeline.model.config._attn_implementation == "sdpa"
    with pytest.raises(ValueError, match="trust_remote_code"):
        loaded(tmp_path / "own")


def test_the_worker_loads_no_pickle(tmp_path):
    torch.save({}, tmp_path / "weights.model")
    script = """
import pickle, sys, pytest, torch
from agent.features.pipelines.workers.torch_pipelines.loading import LoadRefused, prepare_process
prepare_process(1)
pytest.raises(LoadRefused, torch.load, sys.argv[1])
pytest.raises(LoadRefused, pickle.loads, pickle.dumps(print))
"""
    subprocess.run([sys.executable, "-c", script, tmp_path / "weights.model"], check=True)
