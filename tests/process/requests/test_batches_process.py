"""Requests that wait for others to form a batch, and those that never do."""

import json
import threading
from pathlib import Path

import numpy as np
import pytest
import tritonclient.http as triton
from onnx import parser, save
from serving_models import CLS
from serving_site import found, open_site

pytestmark = pytest.mark.process


def test_requests_that_come_apart_run_together_where_the_first_may_wait(tmp_path: Path) -> None:
    """Two at first, as nothing is known yet of larger numbers; the second one ends the waiting."""
    keys = found(tmp_path / "berlin")
    with open_site(keys, tmp_path / "blobs") as site:
        site.worker_options = {"batch_delay_s": 30.0, "batch_preferred": (2, 4)}
        site.start_worker()
        site.serve("cls", CLS)
        means: dict[int, float] = {}

        def ask(number: int) -> None:
            given = triton.InferInput("x", [1, 3, 48, 192], "FP32")
            given.set_data_from_numpy(np.full((1, 3, 48, 192), number / 10, np.float32))
            with triton.InferenceServerClient(f"127.0.0.1:{site.http_port}") as client:
                result = client.infer("cls", [given])
            means[number] = float(result.as_numpy(result.get_response()["outputs"][0]["name"])[0, 0])

        asking = [threading.Thread(target=ask, args=(number,)) for number in range(2)]
        for thread in asking:
            thread.start()
        for thread in asking:
            thread.join(60)
        assert len(means) == 2
        assert means[0] != means[1]
        (figures,) = json.loads(site.get("/v2/models/cls/stats")[2])["model_stats"]
        assert (figures["inference_count"], figures["execution_count"]) == (2, 1)


def test_a_neighbours_large_numbers_change_no_answer_of_a_model_that_quantizes_by_range(tmp_path: Path) -> None:
    """It would round 0.004 to 0 in the company of 255."""
    body = "q, s, z = DynamicQuantizeLinear(x)  y = DequantizeLinear(q, s, z)"
    text = f'<ir_version: 8, opset_import: ["" : 13]> g (float[N,2] x) => (float[N,2] y) {{ {body} }}'
    save(parser.parse_model(text), tmp_path / "int8.onnx")
    keys = found(tmp_path / "berlin")
    with open_site(keys, tmp_path / "blobs") as site:
        site.worker_options = {"batch_delay_s": 30.0, "batch_preferred": (2,)}
        site.start_worker()
        site.serve("int8", tmp_path / "int8.onnx")
        found_values: dict[float, list[float]] = {}

        def ask(largest: float) -> None:
            given = triton.InferInput("x", [1, 2], "FP32")
            given.set_data_from_numpy(np.array([[largest / 255, largest]], np.float32))
            with triton.InferenceServerClient(f"127.0.0.1:{site.http_port}") as client:
                for _ in range(20):
                    found_values[largest] = client.infer("int8", [given]).as_numpy("y")[0].tolist()
                    assert found_values[largest] == pytest.approx([largest / 255, largest])

        asking = [threading.Thread(target=ask, args=(largest,)) for largest in (1.0, 255.0)]
        for thread in asking:
            thread.start()
        for thread in asking:
            thread.join(60)
        assert found_values == {largest: pytest.approx([largest / 255, largest]) for largest in (1.0, 255.0)}
        (figures,) = json.loads(site.get("/v2/models/int8/stats")[2])["model_stats"]
        assert (figures["inference_count"], figures["execution_count"]) == (40, 40)
