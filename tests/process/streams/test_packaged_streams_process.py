"""A camera's stream, and the samples that it leaves, with the Debian packages under their systemd unit."""

import ctypes
import json
import shutil
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest
from booted_system import booted, fresh_debian
from daemon_cluster import ROOT, scratch, wait_for
from namespaces import lan
from nat_networks import CLONE_NEWNET

from tests.cameras import MediaMtx, clip, mediamtx
from tests.mosquitto import Mosquitto, program
from tests.process.streams.stream_sites import PEOPLE, table

sys.path.append(str(ROOT / "packaging"))
from debian_package import library_packages, site_package

pytestmark = [pytest.mark.process, pytest.mark.prove, pytest.mark.root, pytest.mark.timeout(1800)]

PASSWORD_FILE = "/etc/atoll/door.password"


def start_servers(stack, machine):
    """Start a camera and a broker on the machine's loopback; return their addresses and a subscription."""
    video, folder = clip(), stack.enter_context(scratch())
    mediamtx()  # nothing can be downloaded from within the namespace
    program("mosquitto")

    def start():
        with Path("/run/netns", machine.space).open() as space:
            assert ctypes.CDLL(None).setns(space.fileno(), CLONE_NEWNET) == 0
        server, broker = stack.enter_context(MediaMtx(folder)), stack.enter_context(Mosquitto(folder))
        return server.publish("door", video), broker.url("events"), broker.subscribe("events")

    return stack.enter_context(ThreadPoolExecutor(1)).submit(start).result()


def test_the_status_names_what_a_camera_lacks_and_then_events_and_samples_come(tmp_path):
    packages = {
        "atoll": site_package(tmp_path, is_quick=True),
        "audio": next(library_packages(tmp_path, is_quick=True)),
    }
    with ExitStack() as stack:
        machine = stack.enter_context(lan("shop"))["shop"]
        machine.add("10.99.0.1/24")
        system = stack.enter_context(booted(machine, stack.enter_context(fresh_debian())))
        camera, sink, subscription = start_servers(stack, machine)

        def wait_for_reason(text):
            def is_shown():
                assert text in (shown := system.attempt("atoll", "stream", "list").stdout), shown
                return True

            wait_for(is_shown, 60, f"the list of streams says {text!r}")

        home = system.root / "root"
        for name, package in packages.items():
            shutil.copy(package, home / f"{name}.deb")
        shutil.copy(PEOPLE, home)
        (home / "passphrase").write_text("a long enough passphrase")
        (home / "password").write_text(MediaMtx.PASSWORD)
        system.run("apt-get", "install", "--yes", "/root/atoll.deb")
        place = "--name shop --region north --tier edge --jurisdiction DE"
        system.run("atoll", "init", *place.split(), "--passphrase-file", "passphrase")
        system.run("install", "-m640", "-gatoll", "password", PASSWORD_FILE)
        with (system.root / "etc/atoll/atoll.toml").open("a") as settings:
            settings.write(table("sources.door", url=camera, user=MediaMtx.USER, password_file=PASSWORD_FILE))
            settings.write(table("sinks.broker", url=sink))
            settings.write(table("datasets.door", collect="people", samples_per_day=100_000))
        system.run("systemctl", "reload", "atoll")
        system.run("atoll", "model", "push", PEOPLE.name, "--name", "people")
        stream = table("stream.visitors", source="door", model="people", events="tracks", sink="broker")
        system.run("atoll", "apply", "-", "--yes", input=stream)
        wait_for_reason("atoll-audio")

        system.run("chmod", "600", PASSWORD_FILE)
        system.run("apt-get", "install", "--yes", "/root/audio.deb")
        wait_for_reason("password")
        system.run("chmod", "640", PASSWORD_FILE)
        assert subscription.wait(1)[0]["event"] == "entered"

        assert "h264" in system.run("atoll", "source", "try", "door").lower()
        assert (home / "door.jpg").read_bytes().startswith(b"\xff\xd8")
        shutil.copy(clip(), home / "clip.mp4")
        (home / "fleet.toml").write_text(stream)
        system.run("atoll", "stream", "try", "fleet.toml", "--video", "clip.mp4")
        assert json.loads((home / "visitors-events.jsonl").read_text().splitlines()[0])["event"] == "entered"

        def exported():
            shutil.rmtree(home / "samples", ignore_errors=True)
            system.run("atoll", "dataset", "export", "door", "samples")
            return [path for path in (home / "samples").iterdir() if path.suffix in {".jpg", ".png"}]

        wait_for(exported, 90, "frames are kept")
        assert MediaMtx.PASSWORD not in system.run("journalctl", "--unit=atoll")
