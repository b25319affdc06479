"""A site with as many cameras as its settings allow. It needs about 6 GB of memory."""

import http.server
import io
import threading

import pytest
from daemon_cluster import found, running, scratch, wait_for
from PIL import Image
from stream_sites import PEOPLE, apply_stream, table

pytestmark = [pytest.mark.process, pytest.mark.prove, pytest.mark.timeout(900)]

CAMERAS = 128


class Snapshots(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        Image.new("RGB", (160, 90), "grey").save(picture := io.BytesIO(), "jpeg")
        self.send_response(200)
        self.end_headers()
        self.wfile.write(picture.getvalue())

    def log_message(self, *_):
        pass


class Cameras(http.server.ThreadingHTTPServer):
    request_queue_size = CAMERAS


def test_all_cameras_of_a_full_site_are_analysed():
    with Cameras(("127.0.0.1", 0), Snapshots) as cameras, scratch() as folder:
        threading.Thread(target=cameras.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{cameras.server_port}"
        settings = "".join(table(f"sources.door-{number}", url=f"{url}/{number}.jpg") for number in range(CAMERAS))
        try:
            with running(site := found(folder, "mall", extra=settings)):
                site.start().wait_ready()
                site.cli("model", "push", str(PEOPLE), "--name", "people")
                apply_stream(site, "visitors", source="door-*", model="people", fps=0.2, motion=False)

                def are_all_analysed():
                    rows = site.get("/1/own-streams")["streams"]
                    late = [row for row in rows if row["analysed"] < 2 or row["state"] != "running"]
                    assert (len(rows), len(late)) == (CAMERAS, 0), late[:1]
                    return True

                wait_for(are_all_analysed, 240, "all cameras are analysed", [site])
        finally:
            cameras.shutdown()
