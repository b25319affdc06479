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
    "simulation/test_job_early_stopping.py",
    "simulation/test_job_election.py",
    "simulation/test_job_sampling.py",
    "simulation/test_job_secure_sums.py",
    "simulation/test_job_world.py",
    "simulation/test_membership_nat.py",
    "simulation/test_membership_released.py",
    "simulation/test_membership_sealed.py",
    "simulation/test_membership_seeds.py",
    "simulation/test_membership_wan.py",
    "simulation/test_membership_world.py",
    "simulation/test_rollout_world.py",
)
"""Those that take the most CPU time."""


def in_tier(tier: str, items: list[pytest.Item]) -> list[pytest.Item]:
    """Return the tests of the tier ``quick``, ``system`` or ``all``."""
    if tier != "system":
        return [item for item in items if tier == "all" or _is_quick(item)]
    # The tests of a file with sites build on each other, so all of them run if one must.
    whole_files = {item.path for item in items if item.path.is_relative_to(TESTS / "process") and not _is_quick(item)}
    return [item for item in items if item.path in whole_files or not _is_quick(item)]


def _is_quick(item: pytest.Item) -> bool:
    name = item.nodeid.partition("::")[0].removeprefix("tests/")
    is_quick_file = name in QUICK_PROCESS_FILES if name.startswith("process/") else name not in HEAVY_SIMULATIONS
    return is_quick_file and not item.get_closest_marker("root") and not item.get_closest_marker("system")
