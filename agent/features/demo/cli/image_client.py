"""The demo as an application that sends a picture's file, and gets the answer of the job's ``predict``."""

import json
from http.client import HTTPConnection
from io import BytesIO
from typing import Any

from PIL import Image

from agent.cli.shared.demo_cluster import DemoFailed
from agent.features.demo.cli.mnist_partitioning import Images
from agent.logic.serving.error_responses import OK

BUSY = 503
TIMEOUT_S = 30.0


def png(images: Images, number: int) -> bytes:
    """Return an image as a PNG file."""
    Image.frombytes("L", (images.side, images.side), images.image(number)).save(file := BytesIO(), "PNG")
    return file.getvalue()


def ask(http: str, model: str, images: Images, number: int) -> dict[str, Any] | None:
    """Send an image as PNG to the site at ``http``; None while no site runs the job's code.

    Raises:
        DemoFailed: the request is refused.
    """
    connection = HTTPConnection(http, timeout=TIMEOUT_S)
    try:
        connection.request("POST", f"/v2/models/{model}/ask", png(images, number))
        response = connection.getresponse()
        answer: dict[str, Any] = json.load(response)
    finally:
        connection.close()
    if response.status not in (OK, BUSY):
        raise DemoFailed(f"{http} refuses an image: {answer}")
    return answer if response.status == OK else None
