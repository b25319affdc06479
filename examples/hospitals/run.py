"""Runs hospitals.ipynb in a Jupyter kernel, prints it as it goes, and leaves the web UI open."""

import argparse
import json
import os
import signal
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory

try:
    from jupyter_client import KernelManager
    from jupyter_client.kernelspec import KernelSpecManager
except ImportError as error:
    sys.exit(f"{error}: run `pip install ipykernel pandas scikit-learn`")

HERE = Path(__file__).resolve().parent
CELL_S_MAX = 3600  # only ends a run that hangs
STOP_S = 120  # the kernel stops the hospitals before it ends


def show(message):
    content = message["content"]
    if message["msg_type"] == "stream":
        print(content["text"], end="", flush=True)
    elif "data" in content:
        print(content["data"]["text/plain"], flush=True)
    elif message["msg_type"] == "error":
        print(*content["traceback"], sep="\n", file=sys.stderr)


def execute(kernel, code):
    reply = kernel.execute_interactive(code, output_hook=show, allow_stdin=False, timeout=CELL_S_MAX)
    if reply["content"]["status"] != "ok":
        sys.exit(1)


def wait_for_ctrl_c(manager):
    # A KeyboardInterrupt inside is_alive would break the event loop that has to stop the kernel.
    received = []
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda number, _: received.append(number))
    print("The hospitals keep running until you press Ctrl-C.", flush=True)
    while not received and manager.is_alive():
        time.sleep(0.2)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--exit", action="store_true", help="stop the hospitals at the end of the notebook")
    parser.add_argument("--short", action="store_true", help="skip the trial on made-up rows")
    parser.add_argument(
        "--context", metavar="NAME", help="work at real hospitals over this login, and skip their operators' part"
    )
    args = parser.parse_args()
    skipped = {tag for tag, is_skipped in (("trial", args.short), ("operator", args.context)) if is_skipped}
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    # Without folders to search, the kernel is this Python, whichever others are installed.
    specs, sockets = KernelSpecManager(kernel_dirs=[]), TemporaryDirectory()
    manager = KernelManager(
        kernel_spec_manager=specs, transport="ipc", ip=f"{sockets.name}/kernel", shutdown_wait_time=STOP_S
    )
    manager.start_kernel(cwd=HERE, env=os.environ | {"HOSPITALS_LOGIN": args.context or ""})
    kernel = manager.client()
    try:
        kernel.start_channels()
        kernel.wait_for_ready()
        for cell in json.loads((HERE / "hospitals.ipynb").read_bytes())["cells"]:
            if skipped.intersection(cell["metadata"].get("tags", ())):
                continue
            if cell["cell_type"] == "code":
                execute(kernel, "".join(cell["source"]))
            else:
                print("", "".join(cell["source"]), "", sep="\n", flush=True)
        if not (args.exit or args.context):
            execute(kernel, 'fleet.issuer.atoll("ui");')
            wait_for_ctrl_c(manager)
    except KeyboardInterrupt:
        sys.exit(130)
    finally:
        kernel.stop_channels()
        manager.shutdown_kernel()
        sockets.cleanup()


if __name__ == "__main__":
    main()
