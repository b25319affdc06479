"""Which tests ``make test`` runs. ``make test-system`` runs all others, so no test is left out."""

from pathlib import Path

import pytest

TESTS = Path(__file__).parent
QUICK_PROCESS_FILES = (
    "process/jobs/test_job_code_process.py",
    "process/jobs/test_protected_jobs_process.py",
    "process/language/test_upstreams_process.py",
    "process/learning/test_samples_process.py",
    "process/mesh/test_cluster_process.py",
    "process/mesh/test_hidden_sites_process.py",
    "process/models/test_publishing_process.py",
    "process/models/test_rollout_process.py",
    "process/requests/test_forwarding_process.py",
    "process/requests/test_grpc_process.py",
    "process/requests/test_serving_process.py",
    "process/storage/test_backup_process.py",
    "process/streams/test_streams_tutorial_process.py",
    "process/trust/test_audit_process.py",
    "process/trust/test_policies_process.py",
)
"""One run with real processes of each main feature. ``test_publishing_process`` has the language models."""
HEAVY_SIMULATIONS = (
    "simulation/test_fleet.py",
    "simulation/test_job_sampling.py",
    "simulation/test_job_secure_sums.py",
    "simulation/test_job_world.py",
    "simulation/test_membership_nat.py",
    "simulation/test_membership_released.py",
    "simulation/test_membership_seeds.py",
    "simulation/test_membership_wan.py",
    "simulation/test_rollout_world.py",
)
"""Each takes over ten seconds of CPU time."""


def tier_of(item: pytest.Item) -> str:
    """Return ``quick`` or ``system``."""
    name = item.path.relative_to(TESTS).as_posix()
    is_quick_file = name in QUICK_PROCESS_FILES if name.startswith("process/") else name not in HEAVY_SIMULATIONS
    needs_more = item.get_closest_marker("root") or item.get_closest_marker("system")
    return "quick" if is_quick_file and not needs_more else "system"
