"""``starting_agent.py run ...``: the agent, whose start pauses before each stage of features.

In each pause it sends to its own mesh port, and it logs what the site has taken before its features were wired.
Its workers start only when the gateway is up.
"""

import asyncio
import logging
import socket
import sys
import time

from agent.cli.main import main
from agent.daemon import run
from agent.daemon.models.workers import Workers

PAUSE_S = 0.1
add_optional_features = run.add_optional_features
wait_for_gateway = run.wait_for_gateway
start_workers = Workers.start


async def add_after_pause(core, stage):
    address = core.addresses.mesh_host, core.settings.listen.mesh_port
    with socket.socket(type=socket.SOCK_DGRAM) as sender:
        sender.sendto(b"no gossip", address)
    reader, writer = await asyncio.open_connection(*address)
    writer.write_eof()
    closed = asyncio.ensure_future(reader.read())  # a site that accepts the connection closes it
    await asyncio.sleep(PAUSE_S)
    logging.getLogger("atoll").warning(
        "before %s: %d packets read, connection accepted: %s", stage, core.gossip.received, closed.done()
    )
    closed.cancel()
    writer.close()
    await add_optional_features(core, stage)


async def start_workers_after_gateway(inference, lifecycle):
    await wait_for_gateway(inference, lifecycle)
    logging.getLogger("atoll").warning("the gateway is up at %f s", time.monotonic())
    await asyncio.sleep(PAUSE_S)
    start_workers(inference.workers)


if __name__ == "__main__":
    run.add_optional_features = add_after_pause
    run.wait_for_gateway = start_workers_after_gateway
    Workers.start = lambda _: None
    sys.exit(main(sys.argv[1:]))
