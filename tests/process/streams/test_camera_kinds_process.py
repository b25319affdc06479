"""Cameras with snapshots, FLV, SHA-256 logins and factory certificates, and several streams on one camera."""

import asyncio
import contextlib
import hashlib
import io
import re
import ssl
import zlib
from dataclasses import replace
from fractions import Fraction
from functools import partial
from urllib.request import parse_http_list, parse_keqv_list

import av
import numpy as np
import pytest
from aiohttp import web

from agent.features.streams.logic.image_size import SizeRequirement
from agent.features.streams.logic.source_spec import SourceSpec
from agent.features.streams.settings.sections import SourceSection
from agent.features.streams.workers.sources import connector, decoder, faults
from agent.features.streams.workers.sources.opening import open_source
from tests.cameras import MediaMtx, clip
from tests.effort import only_first
from tests.process.certificates import certificate
from tests.process.streams.test_sources_process import fails, jpeg, numbers, processes, read_all, take, until, viewer

pytestmark = pytest.mark.process


@pytest.fixture
def factory(tmp_path):
    """A certificate's file and a server's context. The certificate does not name 127.0.0.2."""
    chain, key = certificate(tmp_path)
    (context := ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)).load_cert_chain(chain, key)
    return str(chain), context


def challenge(nonce):
    return f'Digest realm="IP Camera, 1", nonce="{nonce}", qop="auth", algorithm=SHA-256'


def is_logged_in(header, method, target, nonce):
    def digest(*parts):
        return hashlib.sha256(":".join(parts).encode()).hexdigest()

    said = parse_keqv_list(parse_http_list(header.removeprefix("Digest ")))
    secret = digest(MediaMtx.USER, "IP Camera, 1", MediaMtx.PASSWORD)
    return said and said["response"] == digest(
        secret, nonce, said["nc"], said["cnonce"], "auth", digest(method, target)
    )


@contextlib.asynccontextmanager
async def http_camera(answer, context=None, host="127.0.0.2"):
    await (runner := web.ServerRunner(web.Server(answer, handler_cancellation=True))).setup()
    await web.TCPSite(runner, host, 0, ssl_context=context).start()
    try:
        yield f"{'https' if context else 'http'}://{host}:{runner.addresses[0][1]}"
    finally:
        await runner.cleanup()


async def test_a_camera_that_offers_md5_too_gets_the_digest_that_it_accepts(tmp_path):
    refused = []

    async def answer(request):
        header = request.headers.get("Authorization", "")
        if "algorithm=MD5" in header:
            return web.Response(body=jpeg(100))
        refused.append(header)
        offers = [("WWW-Authenticate", challenge("n").replace("SHA-256", digest)) for digest in ("SHA-256", "MD5")]
        return web.Response(status=401, headers=offers)

    (password := tmp_path / "password").write_text("secret")
    async with (
        http_camera(answer) as url,
        open_source(SourceSpec("door", url, "viewer", str(password), is_gated=False)) as source,
    ):
        await take(source, 3)
    assert ["SHA-256" in header for header in refused] == [False, True]


async def test_snapshots_are_requested_with_a_pinned_certificate_and_expiring_nonces(tmp_path, factory):
    sent = []

    async def answer(request):
        nonce = str(len(sent) // 3)
        if not is_logged_in(request.headers.get("Authorization", ""), "GET", "/cgi?a=1%202", nonce):
            return web.Response(status=401, headers={"WWW-Authenticate": challenge(nonce)})
        sent.append(request.transport)
        return web.Response(body=jpeg(min(10 * len(sent), 230)))

    (password := tmp_path / "password").write_text("wrong")
    async with http_camera(answer, factory[1]) as url:
        spec = SourceSpec("yard", url + "/cgi?a=1 2", MediaMtx.USER, str(password), factory[0], 10, is_gated=False)
        async with open_source(spec) as source:
            await fails(source, "login")
            password.write_text(MediaMtx.PASSWORD)
            assert len({round(frame.pixels.mean()) for frame in await take(source, 8)}) == 8
            assert source.counts.received <= 8 + source.counts.skipped + 1
            assert sent[0] is sent[1]
        certificate(tmp_path)  # another camera's
        async with open_source(spec) as source:
            await fails(source, "certificate")


async def test_a_camera_with_https_is_not_followed_out_of_tls(factory):
    seen = []

    async def play(request):
        seen.append(request.path_qs)
        return web.Response(body=jpeg(100))

    async def redirect(request):
        return web.Response(status=302, headers={"Location": plain + request.path_qs})

    async with (
        http_camera(play) as plain,
        http_camera(redirect, factory[1]) as url,
        open_source(SourceSpec("door", f"{url}/?token=sesame", ca_file=factory[0], is_gated=False)) as source,
    ):
        await until(lambda: seen or source.fault)
        assert seen == []
        assert source.fault == faults.LEAVES_TLS


async def test_a_camera_with_rtsps_is_not_followed_out_of_tls(tmp_path, factory):
    seen = []

    async def serve(reader, writer, respond):
        with contextlib.closing(writer), contextlib.suppress(OSError, EOFError):
            while request := (await reader.readuntil(b"\r\n\r\n")).decode("latin-1"):
                number = re.search(r"CSeq: \d+", request)[0]
                writer.write(f"RTSP/1.0 {respond(request)}\r\n{number}\r\n\r\n".encode())

    def ask_for_login(request):
        seen.append(request)
        return '401 No\r\nWWW-Authenticate: Basic realm="camera"'

    def redirect(_):
        return f"302 Moved\r\nLocation: rtsp://127.0.0.1:{plain.sockets[0].getsockname()[1]}/door"

    (password := tmp_path / "password").write_text("sesame")
    async with (
        await asyncio.start_server(partial(serve, respond=ask_for_login), "127.0.0.1") as plain,
        await asyncio.start_server(partial(serve, respond=redirect), "127.0.0.1", ssl=factory[1]) as camera,
    ):
        url = f"rtsps://localhost:{camera.sockets[0].getsockname()[1]}/door"
        async with open_source(SourceSpec("door", url, "viewer", str(password), factory[0])) as source:
            await fails(source, "unreachable")  # FFmpeg's list of allowed protocols lacks rtsp
            assert seen == []


@pytest.mark.parametrize("codec", only_first(1, ["h264", "hevc"]))
async def test_flv_with_sound_is_read_from_a_redirection_that_gets_no_login(codec):
    with av.open(video := clip(codec, 40, slices=3)) as source, av.open(flv := io.BytesIO(), "w", "flv") as out:
        sound, stream = out.add_stream("aac", 8000), out.add_stream_from_template(source.streams.video[0])
        silence = av.AudioFrame.from_ndarray(np.zeros((2, 8000), np.float32), "fltp")
        silence.sample_rate, silence.pts = 8000, 0
        out.mux(sound.encode(silence))
        for packet in [*source.demux()][:-1]:
            packet.stream = stream
            out.mux(packet)

    async def play(request):
        assert "Authorization" not in request.headers
        return web.Response(body=flv.getvalue())

    async def redirect(request):
        if "Authorization" not in request.headers:
            return web.Response(status=401, headers={"WWW-Authenticate": 'Basic realm="camera"'})
        return web.Response(status=302, headers={"Location": other})

    async with (
        http_camera(play, host="127.0.0.3") as other,
        http_camera(redirect) as url,
        open_source(SourceSpec("yard", url, "viewer", fps=1e6, is_gated=False)) as source,
    ):
        assert all(zlib.crc32(frame.pixels) in numbers(video) for frame in await take(source, 15))
        assert (source.codec, source.counts.damaged) == (codec, 0)


@pytest.mark.parametrize("scheme", ["rtsp", "rtsps"])
async def test_rtsp_logs_in_with_sha256_and_trusts_a_pinned_certificate(tmp_path, factory, scheme):
    async def downstream(answers, writer):
        while data := await answers.read(1 << 16):
            writer.write(data.replace(b"rtsp://", f"{scheme}://".encode(), 1))

    async def guard(reader, writer):  # MediaMTX itself asks only for MD5
        links.append(asyncio.current_task())
        answers, requests = await asyncio.open_connection("127.0.0.1", server.port)
        task = asyncio.create_task(downstream(answers, writer))
        with contextlib.closing(writer), contextlib.closing(requests), contextlib.suppress(OSError, EOFError):
            while request := (await reader.readuntil(b"\r\n\r\n")).decode("latin-1"):
                headers = dict(re.findall(r"(\S+): (.*)\r", request))
                if is_logged_in(headers.get("Authorization", ""), *request.split()[:2], "n"):
                    requests.write(request.replace("rtsps:", "rtsp:").encode())
                else:
                    refusal = f"RTSP/1.0 401 No\r\nCSeq: {headers['CSeq']}\r\nWWW-Authenticate: {challenge('n')}"
                    writer.write(f"{refusal}\r\n\r\n".encode())
        await asyncio.gather(task, return_exceptions=True)

    links, anybody = [], {"user": "any", "permissions": [{"action": "publish"}, {"action": "read"}]}
    with MediaMtx(tmp_path, authInternalUsers=[anybody]) as server:
        server.publish("door", clip(), 40)
        async with await asyncio.start_server(
            guard, "127.0.0.2", ssl=factory[1] if scheme == "rtsps" else None
        ) as port:
            spec = viewer(server, f"{scheme}://127.0.0.2:{port.sockets[0].getsockname()[1]}/door", ca_file=factory[0])
            server.password_file.write_text("wrong")
            async with open_source(spec) as source:
                await fails(source, "login")
                server.password_file.write_text(server.PASSWORD)
                assert all(zlib.crc32(frame.pixels) in numbers(clip()) for frame in await take(source, 15))
            if scheme == "rtsps":
                certificate(tmp_path)  # another camera's
                async with open_source(spec) as source:
                    await fails(source, "certificate")
            await asyncio.gather(*links)


async def test_streams_share_a_camera_with_their_own_rates_and_sizes_and_all_see_its_fault(tmp_path):
    with MediaMtx(tmp_path) as server:
        spec = viewer(server, server.publish("door", clip(), 20))
        async with contextlib.AsyncExitStack() as first:
            slow = await first.enter_async_context(open_source(replace(spec, fps=0.001, state_file="other")))
            await take(slow, 1)
            shared = processes(connector, decoder)
            async with open_source(spec) as whole, open_source(spec) as small:
                small.fit = SizeRequirement("stretch", 64, 64, is_planar=True)
                assert (await take(small, 5))[-1].fitted.shape == (64, 64, 3)
                await until(lambda: small.newest.at == whole.newest.at)
                assert np.abs(small.newest.pixels.astype(int) - whole.newest.pixels).mean() < 2
                assert (slow.counts.skipped, whole.newest.fitted) == (0, None)
                await first.aclose()
                await take(whole, 3)
                assert processes(connector, decoder) == shared
                server.kill()
                await fails(whole, "unreachable")
                await fails(small, "unreachable")
    assert processes(connector, decoder) == []


async def test_a_masked_clock_is_no_motion_and_narrow_pixels_are_widened(tmp_path):
    with av.open(path := tmp_path / "clip.mp4", "w") as out:
        stream = out.add_stream("h264", 1, {"preset": "ultrafast"}, width=160, height=180)
        stream.codec_context.sample_aspect_ratio = Fraction(2)
        for second in range(10):
            pixels = np.full((180, 160, 3), 80, np.uint8)
            pixels[2:16, 2:40], pixels[90:130, 80:100] = 255 * (second % 2), 240 if second == 9 else 80
            out.mux(stream.encode(av.VideoFrame.from_ndarray(pixels)))
        out.mux(stream.encode())
    assert len(await read_all(path)) == 10
    part = SourceSection(motion_masks={"clock": [[0, 0], [0.3, 0], [0.3, 0.1], [0, 0.1]]})
    frames = await read_all(path, framing=part.framing)
    assert [frame.at for frame in frames] == [0, 1, 2, 3, 9]
    assert frames[0].pixels.shape == (180, 320, 3)
