"""Responses in each framing, whole, split and cut off."""

import socket
from contextlib import contextmanager
from http.client import HTTPException, IncompleteRead

import pytest

from agent.features.model_servers.drivers.http_response_reader import ResponseReader

CHUNKED = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: Chunked\r\n\r\n"
CHUNKS = b"3;name=value\r\none\r\nA\r\n\r\n0\r\n\r\ntwo\r\n0\r\n\r\n"
BODY = b"one\r\n0\r\n\r\ntwo"


@contextmanager
def receiving(sent, *, is_all=True):
    ours, theirs = socket.socketpair()
    with ours, theirs:
        theirs.sendall(sent)
        if is_all:
            theirs.shutdown(socket.SHUT_WR)
        yield ResponseReader(ours), theirs


@pytest.mark.parametrize(
    ("sent", "body", "is_reusable"),
    [
        (CHUNKED + CHUNKS, BODY, True),
        (CHUNKED + b"1\r\na\r\n0\r\nTrailer: x\r\n\r\n", b"a", False),
        (b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nab", b"ab", True),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nabc", b"ab", False),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nab", b"ab", False),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nConnection: Close\r\n\r\nab", b"ab", False),
        (b"HTTP/1.0 200 OK\r\nContent-Length: 2\r\n\r\nab", b"ab", False),
        (b"HTTP/1.1 200\n\nab", b"ab", False),
    ],
)
def test_only_a_response_with_a_clean_end_leaves_its_connection_reusable(sent, body, is_reusable):
    with receiving(sent) as (response, _):
        assert (response.status, response.read(100), response.is_reusable) == (200, body, is_reusable)


def test_chunks_may_be_split_anywhere():
    for split in range(len(CHUNKS)):
        with receiving(CHUNKED + CHUNKS[:split], is_all=False) as (response, server):
            first = response.stop_waiting()
            assert response.read_arrived() == b""
            server.sendall(CHUNKS[split:])
            assert first + response.read_arrived() == BODY
            assert response.has_ended
            assert response.read_piece() == b""


@pytest.mark.parametrize("chunks", [b"3\r\none\r\n", b"9\r\none", b"3\r\none\r\nnonsense\r\n", b"3\r\none\r\n-1\r\n"])
def test_what_came_before_a_broken_chunk_is_returned_first(chunks):
    with receiving(CHUNKED + chunks) as (response, _):
        assert response.stop_waiting() == b"one"
        with pytest.raises(IncompleteRead):
            response.read_piece()


@pytest.mark.parametrize("sent", [b"", b"SSH-2.0\r\n", b"HTTP/1.1 200 OK\r\nContent-", b"HTTP/1.1 two\r\n\r\n"])
def test_anything_but_whole_headers_is_an_error(sent):
    with pytest.raises(HTTPException), receiving(sent):
        pass
