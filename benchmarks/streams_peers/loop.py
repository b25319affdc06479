"""A stream without Atoll's processes: the same model and tracker in one process. Prints a dot for each frame.

python loop.py opencv|roboflow MODEL EVENTS SLEEP_S BROKER_PORT TOPIC URL...
"""

import itertools
import json
import os
import socket
import sys
import threading
import time

os.environ.update(
    ORT_DISABLE_TELEMETRY="1",
    OPENCV_FFMPEG_CAPTURE_OPTIONS="rtsp_transport;tcp",
    OPENCV_FFMPEG_THREADS="1",  # each further thread would delay the frames by one
    OPENCV_FFMPEG_LOGLEVEL="0",
)
import cv2
import numpy as np
import onnxruntime
from paho.mqtt.client import CallbackAPIVersion, Client

from agent.features.streams.logic.events import event_machine
from agent.logic.serving.model_answers import SCORE_FLOOR, Detection, Result

CAMERA_FPS, FPS = 15, 5
way, model, events, sleep_s, port, topic, *urls = sys.argv[1:]
options = onnxruntime.SessionOptions()
options.intra_op_num_threads = 1
session = onnxruntime.InferenceSession(model, options, ["CPUExecutionProvider"])
machines = [event_machine(events, lines={"entrance": [[0.625, 0], [0.625, 1]]}) for _ in urls]
client = Client(CallbackAPIVersion.VERSION2)
client.connect("127.0.0.1", int(port))
client.socket().setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
client.loop_start()
started = set()


def analyse(camera, bgr):
    if bgr.shape[:2] != (360, 640):
        bgr = cv2.resize(bgr, (640, 360))
    rows = session.run(None, {"image": np.stack(cv2.split(bgr)[::-1])[None]})[0][0].tolist()
    if float(sleep_s):
        time.sleep(float(sleep_s))
    result = Result(tuple(Detection("person", row[4], tuple(row[:4])) for row in rows if row[4] >= SCORE_FLOOR))
    for event in machines[camera].step(result, time.monotonic(), (640, 360)):
        client.publish(topic, json.dumps({"source": f"camera{camera}", **event}), qos=1)
    started.add(camera)
    if len(started) == len(urls):  # the first dot starts the measurement, and cameras take seconds to open
        os.write(1, b".")


def loop(camera):
    capture = cv2.VideoCapture(urls[camera])
    for number in itertools.count():
        assert capture.grab(), "the stream has ended"
        if number % (CAMERA_FPS // FPS) == 0:
            analyse(camera, capture.retrieve()[1])


if way == "opencv":
    for index in range(len(urls)):
        threading.Thread(target=loop, args=[index]).start()
else:
    from streamvision.stream.pipeline import InferencePipeline  # the part of `inference` that has no telemetry

    # The pipeline divides max_fps among its sources.
    pipeline = InferencePipeline.init_with_custom_logic(
        urls, lambda frames: [analyse(frame.source_id, frame.image) for frame in frames], max_fps=FPS * len(urls)
    )
    pipeline.start()
    pipeline.join()
