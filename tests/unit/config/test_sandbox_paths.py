"""The operator can open files to a GPU's driver, but not the site's own."""

from pathlib import Path

import pytest

from agent.config.read import parse
from agent.foundation.errors import ConfigError

SITE = """
[datasets.visits]
path = "/srv/data/visits.csv"
[upstreams.vllm]
url = "http://127.0.0.1:9000"
key_file = "/opt/keys/vllm"
[hardware]
"""


def test_the_files_of_a_driver_reach_the_workers() -> None:
    text = 'sandbox_paths = ["/opt/rocm", "/proc/driver"]\nsandbox_devices = ["/dev/accel"]\nrequire_gpu = true'
    found = parse(SITE + text).hardware.device_settings()
    assert (found.paths, found.devices, found.is_required) == (("/opt/rocm", "/proc/driver"), ("/dev/accel",), True)


@pytest.mark.parametrize(
    "path", ["/", "/var", "/var/lib/atoll/identity", "/run/atoll", "/etc", "/srv/data", "/opt", "/proc", "/dev/sda"]
)
def test_a_path_with_keys_state_or_data_is_refused_also_behind_a_link(path: str, tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to(path)
    for given in (path, tmp_path / "link"):
        with pytest.raises(ConfigError, match="which would open"):
            parse(f'{SITE}sandbox_paths = ["{given}"]')


@pytest.mark.parametrize("path", ["/", "/dev", "/dev/mem", "/dev/nvme0", "/dev/pts/0", "/var/lib/atoll"])
def test_only_accelerators_are_devices(path: str) -> None:
    with pytest.raises(ConfigError, match="no accelerator"):
        parse(f'{SITE}sandbox_devices = ["{path}"]')
