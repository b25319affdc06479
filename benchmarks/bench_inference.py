"""Inference at one site: speed compared with other model servers, and behavior under faults and overload.

Run: make bench-inference       (or: python benchmarks/bench_inference.py [--only PART ...])
``--only minimal_server`` compares just with the minimal server, in three minutes.
Installs what it needs: BentoML, MLServer, LitServe and PyTriton in environments of their own, three ONNX models from
packages, and wrk (as root, from Debian).

The models: ``vad`` detects speech (tiny), ``cls`` classifies text orientation (small), ``det`` detects text in an image
(large). Atoll is the complete daemon with identity, gateway, sandboxed worker, admission, audit and metrics; see
``inference_servers``. At the other servers, each inference uses one thread without spinning, and two run concurrently.

In the table *default settings*, a site on which nothing is set takes 16 turns of a second with the bare server. Each
ratio is of two neighbouring turns. The table *large model* does the same beside BentoML.

**All other tables change Atoll's settings,** to compare equal work: it has the other servers' threads, and neither
batches nor fuses operators unless a row says so. The table *minimal server* has 16 turns too. The table *other servers*
is much shorter: five turns for Atoll and the bare server, and afterwards a single second for each packaged server.
"""

import sys
import time
import traceback
from functools import partial

import harness
import inference_comparison
import inference_scenarios
from inference_setup import PEERS, set_up
from report import publish


def main() -> int:
    """Measure and publish; 1 if a part failed."""
    names = ["default_settings", "other_servers", "minimal_server", "large_model", *inference_scenarios.PARTS]
    parser = harness.argument_parser(__doc__)
    parser.add_argument("--only", choices=names, nargs="+", help="measure only these parts")
    parser.add_argument("--peers", choices=PEERS, nargs="*", default=list(PEERS), help="packaged servers")
    parser.add_argument("--drift-requests", type=int, default=inference_scenarios.DRIFT_REQUESTS)
    asked = parser.parse_args()
    parts = inference_scenarios.PARTS | {
        "default_settings": inference_comparison.default_settings,
        "other_servers": partial(inference_comparison.measure, asked.peers),
        "minimal_server": inference_comparison.minimal_server,
        "large_model": inference_comparison.large_model,
        "memory_drift": partial(inference_scenarios.drift, asked.drift_requests),
    }
    wanted = asked.only or names
    set_up(asked.peers if "other_servers" in wanted else [])
    if "large_model" in wanted:
        set_up(["bentoml"])
    failed = 0
    for name in wanted:
        print(f"== {name}", flush=True)
        began = time.monotonic()
        try:
            publish("inference", {name: parts[name]()})
        except Exception:  # noqa: BLE001 - the other parts are still worth having
            traceback.print_exc()
            failed += 1
        print(f"   took {time.monotonic() - began:.0f} s", flush=True)
    return min(failed, 1)


if __name__ == "__main__":
    sys.exit(main())
