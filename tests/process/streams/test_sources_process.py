"""Sources with their real connectors and decoders, against MediaMTX, Mosquitto and real video."""

import asyncio
import contextlib
import errno
import functools
import io
import itertools
import json
import os
import ssl
import struct
import subprocess
import sys
import zlib
from dataclasses import replace
from pathlib import Path
from urllib.parse import quote

import av
import numpy as np
import psutil
import pytest
from aiohttp import web
from PIL import Image

from agent.features.streams.logic.source_spec import SourceError, SourceSpec
from agent.features.streams.workers.sources import camera, connector, decoder, faults, folder
from agent.features.streams.workers.sources.messages import Connect
from agent.features.streams.workers.sources.opening import open_source
from tests.cameras import KEY_FRAME_EVERY, MediaMtx, clip
from tests.effort import only_first, portion
from tests.mosquitto import Mosquitto
from tests.process.certificates import certificate, sign_by_authority

pytestmark = pytest.mark.process
EVERY_FRAME = {"fps": 1e6, "is_gated": False}


@pytest.fixture
def server(tmp_path):
    with MediaMtx(tmp_path) as started:
        yield started


def viewer(server, url, **more) -> SourceSpec:
    return SourceSpec("door", url, server.USER, str(server.password_file), **(EVERY_FRAME | more))


async def until(condition) -> None:
    for _ in range(3000):
        if condition():
            return
        await asyncio.sleep(0.02)
    raise AssertionError("the condition does not come true")


async def fails(source, *causes) -> None:
    with contextlib.suppress(AssertionError):
        await until(lambda: source.fault and source.fault.cause in causes)
    assert getattr(source.fault, "cause", None) in causes, source.fault


async def resumes(source) -> None:
    former = source.newest
    await until(lambda: source.newest is not former and not source.fault)


async def take(source, count) -> list:
    async with asyncio.timeout(90):
        return [await source.next() for _ in range(count)]


def processes(*modules) -> list[psutil.Process]:
    found = []
    for child in psutil.Process().children():
        with contextlib.suppress(psutil.Error):
            found += [child for module in modules if module.__name__ in child.cmdline()]
    return found


def seccomp_filters(pid) -> int:
    return int(Path(f"/proc/{pid}/status").read_text().partition("Seccomp_filters:")[2].split()[0])


@functools.cache
def numbers(video) -> dict[int, int]:
    """Return the number of each frame by the checksum of its undamaged pixels."""
    with av.open(video) as opened:
        return {zlib.crc32(frame.to_ndarray(format="rgb24")): at for at, frame in enumerate(opened.decode(video=0))}


def jpeg(colour, **options) -> bytes:
    noise = np.random.default_rng(0).integers(0, 16, (120, 160, 3))
    Image.fromarray((noise + colour).astype(np.uint8)).save(data := io.BytesIO(), "JPEG", **options)
    return data.getvalue()


@contextlib.asynccontextmanager
async def faulty_link(server, change):
    """Yield an address of the server's camera at which ``change`` edits each RTP packet, or drops it."""
    links = []

    async def downstream(reader, writer):
        while first := await reader.readexactly(1):
            if first == b"$":
                head = await reader.readexactly(3)
                packet = bytearray(await reader.readexactly(int.from_bytes(head[1:])))
                if head[0] or change(packet):
                    writer.write(first + head + packet)
            else:
                writer.write(first)

    async def link(reader, writer):
        links.append(asyncio.current_task())
        answers, requests = await asyncio.open_connection("127.0.0.1", server.port)
        task = asyncio.create_task(downstream(answers, writer))
        with contextlib.closing(writer), contextlib.closing(requests), contextlib.suppress(OSError):
            while data := await reader.read(4096):
                requests.write(data)
        await asyncio.gather(task, return_exceptions=True)

    async with await asyncio.start_server(link, "127.0.0.1") as listener:
        yield f"rtsp://127.0.0.1:{listener.sockets[0].getsockname()[1]}/door"
        await asyncio.gather(*links)


async def test_a_camera_resumes_after_its_server_was_killed_frozen_or_without_video(server):
    async with open_source(viewer(server, server.url("door"), fps=2)) as source:
        await fails(source, "not-found")
        server.publish("door", clip())
        mute = functools.partial(setattr, server.publishers["door"], "is_muted")
        for begin, cause, end in (
            (server.kill, "unreachable", server.start),
            (server.freeze, "silent", server.thaw),
            (lambda: mute(True), "silent", lambda: mute(False)),
        ):
            await resumes(source)
            begin()
            await fails(source, cause)
            end()
        await resumes(source)
        assert all(zlib.crc32(frame.pixels) in numbers(clip()) for frame in await take(source, 3))
    assert processes(connector, decoder) == []


async def test_a_camera_that_accepts_and_never_answers_is_reported(server):
    url = server.publish("door", clip())
    server.freeze()
    async with open_source(viewer(server, url)) as source:
        await fails(source, "silent")
        server.thaw()
        await resumes(source)


async def test_video_without_key_frames_is_reported_as_undecodable(server, monkeypatch):
    monkeypatch.setattr(camera, "UNDECODED_S", 1.0)
    url = server.publish("door", clip())
    server.publishers["door"].left_out = set(range(0, 100, KEY_FRAME_EVERY))
    async with open_source(viewer(server, url)) as source:
        await until(lambda: source.counts.received > 20 and source.fault == faults.UNDECODABLE)


@pytest.mark.timeout(900)
async def test_reconnecting_leaks_neither_memory_nor_files(server, monkeypatch):
    monkeypatch.setattr(camera, "RETRY_S", 0.1)
    used = []
    async with open_source(viewer(server, server.publish("door", clip(), 40), fps=5)) as source:
        for _ in range(1 + portion(100, 25)):
            await resumes(source)
            both = processes(connector, decoder)
            used.append(
                (sum(process.num_fds() for process in both), sum(process.memory_info().rss for process in both))
            )
            server.kill()
            await fails(source, "unreachable")
            server.start()
    assert used[-1][0] == used[1][0]
    assert used[-1][1] < used[1][1] + (4 << 20)


async def test_crashed_and_hanging_processes_are_replaced(server, monkeypatch):
    monkeypatch.setattr(camera, "HANG_S", 8.0)
    async with open_source(viewer(server, server.publish("door", clip()), fps=2)) as source:
        await resumes(source)
        files = psutil.Process().num_fds()
        for module, harm, cause in ((decoder, "kill", "crashed"), (connector, "suspend", "silent")):
            (former,) = processes(module)
            getattr(former, harm)()
            await fails(source, cause)
            await resumes(source)
            assert not former.is_running()
        assert psutil.Process().num_fds() <= files


async def test_secrets_stay_out_of_faults_logs_and_command_lines(server, tmp_path, capfd, caplog):
    (url_file := tmp_path / "url").write_text(server.publish("t0ken", clip()) + "?key=t0ken")
    server.password_file.write_text(server.PASSWORD + "wrong")
    async with open_source(viewer(server, "", url_file=str(url_file))) as source:
        await fails(source, "login")
        both = processes(connector, decoder)
        shown = f"{source.fault} {source.spec} {[(process.cmdline(), process.environ()) for process in both]}"
        server.password_file.write_text(server.PASSWORD + "\r\n", encoding="utf-16")
        await resumes(source)
        assert [seccomp_filters(process.pid) - seccomp_filters("self") for process in both] == [1, 1]
    shown += f"{capfd.readouterr()} {caplog.text}"
    assert "w0rd" not in shown
    assert "t0ken" not in shown


def test_the_connector_decodes_nothing_to_describe_a_stream(server):
    url = server.publish("door", clip()).replace("//", f"//{server.USER}:{quote(server.PASSWORD)}@")
    with connector.open_camera(Connect(url, "")) as opened:
        codec = opened.streams.video[0].codec_context
        assert (codec.name, codec.width, codec.pix_fmt) == ("h264", 0, None)


async def test_a_frame_does_not_wait_for_the_next_one(server):
    url = server.publish("door", clip(frames=40))
    (publisher := server.publishers["door"]).left_out = {index for index in range(40) if index % KEY_FRAME_EVERY}
    async with open_source(viewer(server, url)) as source, asyncio.timeout(60):
        while True:
            number = numbers(publisher.video)[zlib.crc32((await source.next()).pixels)]
            if publisher.sent_at[number] == max(publisher.sent_at.values()):
                break


@pytest.mark.parametrize(("codec", "slices"), only_first(2, [("h264", 1), ("hevc", 3), ("h264", 3), ("hevc", 1)]))
async def test_no_damaged_frame_is_delivered_after_losses(server, codec, slices):
    server.publish("door", video := clip(codec, 40, slices=slices), 40)
    server.publishers["door"].left_out = {14}  # lost before the server, so the packets' numbers have no gap
    count = itertools.count()

    def lose_some(_):
        return (at := next(count)) > 2 and at % 101

    async with faulty_link(server, lose_some) as url, open_source(viewer(server, url)) as source:
        seen = [numbers(video).get(zlib.crc32(frame.pixels)) for frame in await take(source, portion(400))]
    assert None not in seen
    assert not set(seen) & set(range(14, 2 * KEY_FRAME_EVERY))
    assert source.counts.damaged


async def test_jumping_timestamps_and_wrong_markers_change_nothing(server):
    server.publish("door", video := clip(frames=40, slices=3), 20)
    frames = 0

    def disturb(packet):
        nonlocal frames
        (stamp,) = struct.unpack_from("!I", packet, 4)
        stamp = {2: stamp - 9_800 * 90_000, 4: stamp + 37_600 * 90_000, 6: 0, 7: 0}.get(frames % 10, stamp)
        struct.pack_into("!I", packet, 4, stamp % (1 << 32))
        frames += packet[1] >> 7
        packet[1] |= 0x80
        return True

    async with faulty_link(server, disturb) as url, open_source(viewer(server, url)) as source:
        source.is_queued = True
        seen, times = set(), []
        while len(seen) < 40:
            (frame,) = await take(source, 1)
            seen.add(numbers(video)[zlib.crc32(frame.pixels)])
            times.append(frame.at)
            assert frame.at == frame.arrived_at
    assert times == sorted(times)


async def test_a_decoder_that_has_fallen_behind_skips_to_a_key_frame(server):
    async with open_source(viewer(server, server.publish("door", video := clip()))) as source:
        source.is_queued = True  # holds the decoder up, and skips nothing itself
        await take(source, 2)
        skipped = source.counts.skipped
        await asyncio.sleep(3)
        assert all(zlib.crc32(frame.pixels) in numbers(video) for frame in await take(source, 5))
        assert source.counts.skipped > skipped


async def test_rtsps_needs_a_trusted_certificate(tmp_path):
    chain, key = map(str, certificate(tmp_path))
    with MediaMtx(tmp_path) as unused:
        unused.kill()  # its port stays reserved
        secure = {"rtspsAddress": f"127.0.0.1:{unused.port}", "rtspServerKey": key, "rtspServerCert": chain}
        with MediaMtx(tmp_path, rtspEncryption="optional", **secure) as server:
            server.publish("door", clip())
            spec = viewer(server, f"rtsps://localhost:{unused.port}/door")
            async with open_source(spec) as source:
                await fails(source, "certificate")
            async with open_source(replace(spec, ca_file=chain)) as source:
                assert zlib.crc32((await take(source, 1))[0].pixels) in numbers(clip())


@pytest.mark.parametrize("scheme", ["http", "https"])
async def test_mjpeg_is_read_with_a_password_and_without_its_cut_pictures(tmp_path, scheme):
    async def video(request):
        if request.path == "/":
            return web.Response(text="<html>Please log in</html>", content_type="text/html")
        if request.headers.get("Authorization") != "Basic dTpwQHMgcysvJTQx":
            return web.Response(status=401, headers={"WWW-Authenticate": 'Basic realm="camera"'})
        response = web.StreamResponse(headers={"Content-Type": "multipart/x-mixed-replace; boundary=frame"})
        await response.prepare(request)
        with contextlib.suppress(ConnectionError):
            for data in itertools.cycle([jpeg((200, 0, 0)), jpeg((0, 200, 0))[:-500]]):
                length = f"Content-Length: {len(data)}\r\n" * (scheme == "https")  # some cameras send none
                await response.write(f"--frame\r\nContent-Type: image/jpeg\r\n{length}\r\n".encode() + data + b"\r\n")
                await asyncio.sleep(0.05)
        return response

    chain, key = certificate(tmp_path)
    authority = sign_by_authority(chain)
    (context := ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)).load_cert_chain(chain, key)
    await (runner := web.ServerRunner(web.Server(video))).setup()
    for host in ("127.0.0.1", "127.0.0.2"):
        await web.TCPSite(runner, host, 0, ssl_context=context if scheme == "https" else None).start()
    url, uncertified = (f"{scheme}://{host}:{port}/" for host, port in runner.addresses)
    (password := tmp_path / "password").write_text("p@s s+/%41")
    spec = SourceSpec("yard", url + "video", "u", str(password), str(authority), **EVERY_FRAME)
    wrong = {
        "http": [({"url": url}, "unreadable")],
        "https": [({"ca_file": ""}, "certificate"), ({"url": uncertified + "video"}, "certificate")],
    }
    try:
        async with open_source(spec) as source:
            assert all(frame.pixels[..., 0].min() > 180 for frame in await take(source, 5))
            assert source.counts.damaged
        for change, cause in wrong[scheme]:
            async with open_source(replace(spec, **change)) as source:
                await fails(source, cause)
    finally:
        await runner.cleanup()


@pytest.mark.root
def test_a_simulated_v4l2_device_is_read(tmp_path):
    driver = tmp_path / "driver.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", driver, Path(__file__).with_name("stand_in_v4l2.c")], check=True)
    (tmp_path / "video0").write_bytes(bytes([81, 90, 81, 240]) * (64 * 48 // 2))  # red, in YUYV
    script = f"""if True:
        import asyncio
        from agent.features.streams.workers.sources import children, opening
        children._ENVIRONMENT["LD_PRELOAD"] = "{driver}"
        async def main():
            async with opening.open_source(opening.SourceSpec("usb", "/dev/video0", is_live=False)) as source:
                pixels = (await source.next()).pixels
                print(pixels.shape, (pixels[9, 9] > 128).tolist())
        asyncio.run(main())"""
    devices = 'touch "$0/null" && mount --bind /dev/null "$0/null" && mount --rbind "$0" /dev && exec "$@"'
    command = ["unshare", "--mount", "sh", "-c", devices, tmp_path, sys.executable, "-c", script]
    assert subprocess.check_output(command, text=True, timeout=90) == "(48, 64, 3) [True, False, False]\n"


async def read_all(path, **more) -> list:
    async with open_source(SourceSpec("clip", str(path), is_live=False, **more)) as source:
        return [frame for frame in await take(source, 200) if frame]


async def test_a_file_is_read_at_the_rate_of_its_own_clock():
    frames = await read_all(clip(), fps=5)
    assert [numbers(clip())[zlib.crc32(frame.pixels)] for frame in frames] == [*range(0, 100, 2)]
    assert [frame.at for frame in frames] == pytest.approx(np.arange(50) / 5)


async def test_a_still_scene_is_looked_at_every_ten_seconds():
    frames = await read_all(clip(frames=160, is_still=True))
    assert frames[-2].at < 5
    assert frames[-1].at - frames[-2].at == pytest.approx(10, abs=0.21)
    assert not frames[-1].has_motion


async def test_a_live_file_repeats_and_only_its_newest_frame_waits():
    async with open_source(SourceSpec("clip", str(clip(frames=10)))) as source:
        await until(lambda: source.counts.received > 15)
        assert await source.next() is source.newest
        assert source.counts.skipped


async def test_missing_files_and_playlists_are_refused(tmp_path):
    with pytest.raises(SourceError, match="No such file"):
        await read_all(path := tmp_path / "clip.mp4")
    (tmp_path / "other.mp4").write_bytes(clip().read_bytes())
    path.write_text("ffconcat version 1.0\nfile other.mp4\n")
    with pytest.raises(SourceError, match="unknown format"):
        await read_all(path)


async def test_a_folder_waits_for_complete_files_and_remembers_them(tmp_path, monkeypatch):
    monkeypatch.setattr(folder, "POLL_S", 0.1)
    monkeypatch.setattr(folder, "VIDEO_SETTLE_S", 0.1)
    (watched := tmp_path / "in").mkdir()
    (watched / "day").mkdir()
    (exif := Image.Exif())[274] = 6  # taken on its side
    for at, name in enumerate(["z.JPG", "day/a.jpg", ".hidden.jpg", "b.jpg.part", os.fsdecode(b"\xe4.jpg")]):
        (watched / name).write_bytes(jpeg(99, exif=exif))
        os.utime(watched / name, (at, at))
    (watched / "link.jpg").symlink_to("z.JPG")
    (watched / "slow.jpg").write_bytes(jpeg(7)[:-300])
    (state := tmp_path / "state.db").write_text("damaged" * 100)
    spec = SourceSpec("uploads", str(watched), state_file=str(state))
    async with open_source(spec) as source:
        frames = await take(source, 3)
        assert [frame.file for frame in frames] == ["z.JPG", "day/a.jpg", "\N{REPLACEMENT CHARACTER}.jpg"]
        assert frames[0].pixels.shape == (160, 120, 3)
        waiting = asyncio.create_task(source.next())
        await until(lambda: source.counts.damaged)
        processes(decoder)[0].kill()
        (watched / "slow.jpg").write_bytes(jpeg(7))
        assert (await waiting).file == "slow.jpg"
    (watched / "clip.mp4").write_bytes(clip(frames=10).read_bytes())
    async with open_source(spec) as source:
        assert [frame.file for frame in await take(source, 6)] == ["slow.jpg"] + ["clip.mp4"] * 5


async def test_a_sensor_subscribes_again_after_every_connection(tmp_path):
    (password := tmp_path / "password").write_text("wrong")
    with Mosquitto(tmp_path, users={"plant": MediaMtx.PASSWORD}) as broker:
        spec = SourceSpec("pumps", broker.url("pumps/#"), "plant", str(password), silent_after_s=1)
        async with open_source(spec) as source:
            await fails(source, "login")
            password.write_text(MediaMtx.PASSWORD)
            for turn in range(3):
                await fails(source, "silent")
                broker.publish("pumps/1", json.dumps({"flow": turn}), "Online", "[" * 9999, "21.5")
                readings = [(reading.topic, reading.values) for reading in await take(source, 2)]
                assert readings == [("pumps/1", {"flow": turn}), ("pumps/1", {"value": 21.5})]
                broker.stop()
                await fails(source, "unreachable")
                broker.start()
            assert source.counts.damaged == 6


def test_source_try_saves_a_frame_with_its_line_and_names_a_wrong_password(server, tmp_path):
    (config := tmp_path / "atoll.toml").write_text(f"""
        [site]
        name = "shop"
        state_dir = "{tmp_path}/state"
        [sources.door]
        url = "{server.publish("t0ken", clip())}"
        user = "{server.USER}"
        password_file = "{server.password_file}"
        lines = {{ entrance = [[0.5, 0], [0.5, 1]] }}""")

    def atoll(*words):
        command = [sys.executable, "-m", "agent", "--config", config, *words]
        return subprocess.run(command, capture_output=True, text=True, check=False)

    words = "source", "try", "door", "--for", "1s", "--out", tmp_path / "door.jpg", "--json"
    assert (done := atoll(*words)).returncode == 0, done.stderr
    assert json.loads(done.stdout).items() >= {"codec": "h264", "width": 640, "height": 360}.items()
    with Image.open(tmp_path / "door.jpg") as image:
        assert np.median(np.asarray(image)[:, 319], axis=0) == pytest.approx([255, 255, 0], abs=80)
    server.password_file.write_text("wrong")
    assert "refuses the user or password" in atoll(*words).stderr
    shown = atoll("settings", "show", "--json").stdout
    assert "sources.door.url" in shown
    assert "t0ken" not in shown


async def test_an_unknown_host_gets_a_new_connector_which_can_read_a_replaced_resolv_conf():
    async with open_source(SourceSpec("door", f"rtsp://{'x' * 64}/door")) as source:  # too long to ask a name server
        await until(lambda: source.fault == faults.NO_HOST)
        former = processes(connector)
        await until(lambda: processes(connector) not in ([], former))


async def test_a_subfolder_that_cannot_be_read_is_reported_and_the_others_are_read(tmp_path, monkeypatch):
    def scandir(path, real=os.scandir):  # permissions would not stop root
        if os.fsencode(path).endswith((b"/today", b"/lost+found")):
            raise PermissionError(errno.EACCES, "", path)
        return real(path)

    for name in ("today", "lost+found"):
        (tmp_path / name).mkdir()
    (tmp_path / "a.jpg").write_bytes(jpeg(7))
    with monkeypatch.context() as patch:
        patch.setattr(os, "scandir", scandir)
        async with open_source(SourceSpec("uploads", str(tmp_path))) as source:
            assert (await source.next()).file == "a.jpg"
            waiting = asyncio.create_task(source.next())
            await fails(source, "unreadable")
            (tmp_path / "today").rmdir()
            await until(lambda: not source.fault)
            waiting.cancel()
