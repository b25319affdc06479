"""The plain server of ``bench_requests``: aiohttp, uvloop and ONNX Runtime, without checks, limits or metrics.

python requests_plain_server.py MODEL HOST
"""

import asyncio
import sys

import harness  # noqa: F401 - turns off ONNX Runtime's telemetry
import numpy as np
import onnxruntime
import orjson
import uvloop
from aiohttp import web

PORT = 8000
INFER = "/v2/models/largest/infer"
JSON_LENGTH = "Inference-Header-Content-Length"
BODY_BYTES_MAX = 64 << 20


def run_model(session: onnxruntime.InferenceSession, body: bytes, json_bytes: int) -> bytes:
    (given,) = orjson.loads(body[:json_bytes])["inputs"]
    tensor = np.frombuffer(body, np.float32, offset=json_bytes).reshape(given["shape"])
    (found,) = session.run(None, {given["name"]: tensor})
    output = {"name": "y", "datatype": "FP32", "shape": found.shape, "data": found.ravel().tolist()}
    return orjson.dumps({"model_name": "largest", "outputs": [output]})


async def serve(model: str, host: str) -> None:
    """Print a line when the port is open. The model runs in a thread, so that a long run stalls no other client."""
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    session = onnxruntime.InferenceSession(model, options, providers=["CPUExecutionProvider"])
    loop = asyncio.get_running_loop()

    async def infer(request: web.Request) -> web.Response:
        body = await request.read()
        answer = await loop.run_in_executor(None, run_model, session, body, int(request.headers[JSON_LENGTH]))
        return web.Response(body=answer, content_type="application/json")

    application = web.Application(client_max_size=BODY_BYTES_MAX)
    application.add_routes([web.post(INFER, infer)])
    runner = web.AppRunner(application, access_log=None)
    await runner.setup()
    await web.TCPSite(runner, host, PORT).start()
    print("listening", flush=True)
    await asyncio.Event().wait()


if __name__ == "__main__":
    uvloop.run(serve(*sys.argv[1:]))
