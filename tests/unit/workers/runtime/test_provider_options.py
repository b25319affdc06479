"""The operator's options, from the settings to ONNX Runtime's constructor."""

import json

import onnxruntime as ort
import pytest
from onnx import parser

from agent.config.read import parse
from agent.foundation.errors import ConfigError
from agent.wire.membership_records import Device
from agent.workers.onnx.providers import open_session
from agent.workers.runtime import provider_options
from agent.workers.runtime.engine_cache import engine_options
from agent.workers.runtime.session import CUDA_PROVIDER, TENSORRT_PROVIDER

PROVIDERS = [TENSORRT_PROVIDER, CUDA_PROVIDER]
MODEL = parser.parse_model(
    '<ir_version: 8, opset_import: ["" : 13]> g (float[N,M] x) => (float[N,M] y) { y = Softmax(x) }'
).SerializeToString()
SETTINGS = """
[hardware.provider_options]
"*" = { trt_fp16_enable = true, use_tf32 = false }
exact = { trt_fp16_enable = false }
shaped = { trt_profile_min_shapes = "x:2x5", trt_profile_opt_shapes = "x:4x5", trt_profile_max_shapes = "x:8x9" }
"""


class Recording(ort.InferenceSession):
    """Computes on the CPU, and notes its options and the shapes of its runs."""

    def __init__(self, model, *, providers, **more):
        super().__init__(model, providers=providers[-1:], **more)
        self.options, self.shapes = dict(providers[:-1]), set()

    def get_providers(self):
        return [*self.options, *super().get_providers()]

    def run(self, names, feeds, options):
        self.shapes.add(feeds["x"].shape)
        return super().run(names, feeds, options)


@pytest.fixture(autouse=True)
def jetson(monkeypatch):
    options = json.loads(parse(SETTINGS).hardware.device_settings().provider_options)
    monkeypatch.setattr(provider_options, "BY_MODEL", options)
    monkeypatch.setattr(ort, "get_available_providers", lambda: PROVIDERS)
    monkeypatch.setattr(ort, "InferenceSession", Recording)
    monkeypatch.setattr("agent.workers.sandbox.cuda_libraries.missing", lambda _: "")
    monkeypatch.setattr("agent.workers.runtime.session.find_device", lambda _: Device.GPU)


def test_each_provider_gets_its_options_and_tensorrt_is_tried_within_its_shapes():
    session, skipped = open_session(MODEL, "shaped", "1", PROVIDERS)
    tensorrt, cuda = map(session.runtime_session.options.get, PROVIDERS)
    assert (skipped, session.runtime_session.shapes) == ((), {(2, 5)})
    assert (tensorrt["trt_fp16_enable"], tensorrt["trt_profile_max_shapes"], cuda["use_tf32"]) == ("True", "x:8x9", "0")
    assert not tensorrt.keys() & cuda.keys()


def test_free_dimensions_without_shapes_go_to_cuda():
    session, (reason,) = open_session(MODEL, "other", "1", PROVIDERS)
    assert session.providers[0] == CUDA_PROVIDER
    assert "input 'x' has free dimensions" in reason


def test_other_options_get_another_engine(tmp_path):
    half, exact = (engine_options(tmp_path, "digest", name) for name in ("other", "exact"))
    assert half["trt_engine_cache_path"] != exact["trt_engine_cache_path"]
    assert half["trt_engine_cache_enable"] == half["trt_timing_cache_enable"] == "True", "the provider refuses 1"


@pytest.mark.parametrize(
    ("line", "told"),
    [
        ("use_tf32 = false", "needs a table"),
        ("m = { device_id = 1 }", "only the agent"),
        ("m = { enable_cuda_graph = true }", "only the agent"),
        ('m = { trt_extra_plugin_lib_paths = "a.so" }', "only the agent"),
        ("m = { use_tf32 = [] }", "must be a string"),
        ('m = { trt_profile_min_shapes = "1x3" }', "must look like"),
        ('m = { trt_profile_min_shapes = "x:1x3" }', "together"),
    ],
)
def test_a_wrong_setting_is_refused(line, told):
    with pytest.raises(ConfigError, match=told):
        parse(f"[hardware.provider_options]\n{line}")
