"""The faults of sources, in fixed words: FFmpeg's own texts repeat the address, and with it the password."""

import os
from typing import Final

from agent.drivers.system.extras import install_advice
from agent.features.streams.logic.source_spec import Fault

SILENT: Final = Fault(
    "silent", "the camera sends no video", "check its power and network, and that it has a free connection"
)
NO_NEW_FILES: Final = Fault(
    "silent", "the directory gets no new files", "check the camera and its uploads, or raise silent_after_s"
)
CLOSED: Final = Fault("unreachable", "the camera has closed the connection", "check its power and network")
NO_HOST: Final = Fault("not-found", "the camera's host name is unknown", "check url, or give the IP address")
LOGIN: Final = Fault("login", "the camera refuses the user or password", "check user and password_file")
NO_STREAM: Final = Fault("not-found", "the camera has no stream at this path", "compare url with the camera's manual")
CERTIFICATE: Final = Fault(
    "certificate",
    "the camera's certificate is not trusted, or names another host",
    "save the camera's own certificate as ca_file; or the one that signed it, with the certified name in url",
)
LEAVES_TLS: Final = Fault(
    "certificate",
    "the camera redirects to an address without TLS, which is not followed",
    "let it redirect to an address with TLS; or write url without TLS, if its secrets and video may travel unencrypted",
)
NO_VIDEO: Final = Fault(
    "unreadable",
    "the camera does not respond with video in a known format",
    "check url, and set the camera to H.264 or H.265 for RTSP, or to MJPEG, FLV or JPEG snapshots for HTTP",
)
UNDECODABLE: Final = Fault(
    "unreadable",
    "video arrives, but no frame of it can be decoded",
    "set the camera to at most 4096 x 2304 pixels and a key frame every 2 s, and check the network for losses",
)
TOO_SLOW: Final = Fault("unreadable", "this machine decodes the video too slowly", "use the camera's smaller stream")
BAD_FILE: Final = Fault(
    "unreadable",
    "the file is incomplete, damaged, or in an unknown format",
    "give an image, or a video (MP4, MKV, AVI, MPEG-TS) of at most 4096 x 2304 pixels",
)


def not_installed() -> Fault:
    """Return the fault of a site without the extra ``video``."""
    return Fault("not-installed", "the libraries that decode video are not installed", install_advice("video"))


def cannot_open(what: str, error: OSError) -> Fault:
    """Return the fault for a file, folder or device."""
    return Fault(
        "not-found" if isinstance(error, FileNotFoundError) else "unreadable",
        f"{what} cannot be opened: {os.strerror(error.errno or 0)}",
        "check the path, and that the agent may read it; its service sees no /home, /tmp or devices by default",
    )


def crashed(process: str, how: str) -> Fault:
    """Return the fault for a connector or decoder that is replaced."""
    return Fault("crashed", f"the {process} {how}", "it starts again by itself; if this repeats, run atoll source try")
