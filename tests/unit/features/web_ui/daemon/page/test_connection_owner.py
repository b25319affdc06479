"""Whose browser it is, from the kernel's own tables and from written ones."""

import asyncio
import os
from pathlib import Path

import pytest

from agent.features.web_ui.daemon.page.connection_owner import browser_address

HEAD = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode\n"
ROW = "   1: {ends} 01 00000000:00000000 00:00000000 00000000 {user:5d}        0 {inode} 1 0 20 4 30 10 -1\n"


class Transport:
    """Knows its two ends."""

    def __init__(self, browser: str, here: str) -> None:
        self.ends = {"peername": (browser, 40000), "sockname": (here, 7412)}

    def get_extra_info(self, name: str) -> tuple[str, int]:
        return self.ends[name]


async def test_a_connection_of_this_machine_has_its_user() -> None:
    found: asyncio.Future[str] = asyncio.get_running_loop().create_future()

    async def accept(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        found.set_result(browser_address(writer.transport))
        writer.close()

    server = await asyncio.start_server(accept, "127.0.0.1", 0)
    async with server:
        _, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
        assert await found == f"127.0.0.1 user {os.getuid()}"
        writer.close()


@pytest.mark.parametrize(
    ("table", "ends", "browser", "here"),
    [
        ("tcp", "0100007F:9C40 0100007F:1CF4", "127.0.0.1", "127.0.0.1"),
        ("tcp", "0100007F:9C40 0100007F:1CF4", "::ffff:127.0.0.1", "::ffff:127.0.0.1"),
        (
            "tcp6",
            "0000000000000000FFFF00000100007F:9C40 0000000000000000FFFF00000100007F:1CF4",
            "127.0.0.1",
            "127.0.0.1",
        ),
        ("tcp6", "00000000000000000000000001000000:9C40 00000000000000000000000001000000:1CF4", "::1", "::1"),
    ],
)
def test_it_finds_the_browsers_end(tmp_path: Path, table: str, ends: str, browser: str, here: str) -> None:
    other = ROW.format(ends=" ".join(reversed(ends.split())), user=0, inode=5)  # the page's end
    (tmp_path / table).write_text(HEAD + other + ROW.format(ends=ends, user=1000, inode=6))
    transport = Transport(browser, here)
    assert browser_address(transport, tmp_path) == f"{browser} user 1000"  # type: ignore[arg-type]
    # The kernel calls every closed socket one of root.
    (tmp_path / table).write_text(HEAD + other + ROW.format(ends=ends, user=0, inode=0))
    assert browser_address(transport, tmp_path) == f"{browser} user unknown"  # type: ignore[arg-type]


def test_a_table_that_left_the_browser_out_is_read_again(monkeypatch: pytest.MonkeyPatch) -> None:
    texts = [HEAD, HEAD, HEAD + ROW.format(ends="0100007F:9C40 0100007F:1CF4", user=1000, inode=6)]
    with monkeypatch.context() as patch:
        patch.setattr(Path, "read_text", lambda *_, **__: texts.pop(0))
        assert browser_address(Transport("127.0.0.1", "127.0.0.1")) == "127.0.0.1 user 1000"


def test_a_browser_elsewhere_has_its_address_only(tmp_path: Path) -> None:
    for table in ("tcp", "tcp6"):
        (tmp_path / table).write_text(HEAD)
    transport = Transport("192.0.2.7", "192.0.2.1")
    assert browser_address(transport, tmp_path) == "192.0.2.7"  # type: ignore[arg-type]
