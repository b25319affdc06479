"""Processes start in ``agent.drivers.system.short_process``, unless they are supervised while they run."""

import re
from pathlib import Path

AGENT = Path(__file__).parents[2] / "agent"
STARTS = re.compile(
    r"\bsubprocess\.(run|call|check_\w+|get\w*output|Popen)\(|from (asyncio\.)?subprocess import|import subprocess as"
    r"|subprocess_(exec|shell)\b|\bos\.(system|popen|spawn\w+|posix_spawnp?)\b"
)
SUPERVISED = {
    "cli/shared/demo_cluster.py": 1,  # the demo's sites
    "cli/serve/agent_supervisor.py": 1,  # the local site's agent
    "cli/serve/local_site.py": 1,  # its keeper
    "features/web_ui/daemon/page/commands.py": 1,  # a command, which converses with the web UI
    "features/web_ui/daemon/page/deployment.py": 1,  # a push, which converses with the web UI
    "drivers/hardware/gpu_sensors.py": 1,
    "features/launcher/drivers/attempt.py": 1,  # the guard, which outlives the agent
    "features/launcher/drivers/guard.py": 1,  # the operator's launcher
    "drivers/processes/child_process.py": 1,  # the gateway and the workers of models
    "drivers/processes/early_start.py": 1,  # their first processes
    "drivers/training/worker_process.py": 1,
    "features/model_servers/workers/engines/python_sandbox.py": 1,  # the engine
    "features/streams/workers/sources/children.py": 1,  # connectors and decoders
    "features/model_servers/workers/engines/engine_process.py": 1,
}
"""The number of places in each file that start a process which keeps running."""


def test_no_short_process_is_started_by_hand() -> None:
    counts = {str(path.relative_to(AGENT)): len(STARTS.findall(path.read_text())) for path in AGENT.rglob("*.py")}
    assert counts.pop("drivers/system/short_process.py")
    assert {name: count for name, count in counts.items() if count} == SUPERVISED, "use run_process"
