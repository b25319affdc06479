"""When the site may restart."""

from typing import Annotated
from zoneinfo import ZoneInfo

from agent.foundation.frozen_struct import Struct
from agent.foundation.setting_declaration import ANY_ADMIN, setting
from agent.foundation.toml_reading import Each, LengthLimit, Matches
from agent.logic.upgrades.maintenance_windows import WINDOW, MaintenanceWindows

WINDOWS_MAX = 14
"""Two for each day."""
_IS_WINDOW = Matches(WINDOW, 'it must be like "02:00-05:00", "Mon-Fri 22:00-05:00" or "Sat,Sun 00:00-24:00"')


def is_time_zone(name: str) -> str | None:
    """Say what is wrong with the name of a time zone; None if nothing is."""
    try:
        if name:
            ZoneInfo(name)
    except (KeyError, ValueError, OSError):
        return 'names no time zone that this machine knows; write one like "Europe/Berlin", or install tzdata'
    return None


class MaintenanceSection(Struct):
    """When upgrades and cluster settings may restart this site. See docs/operate/upgrade.md."""

    windows: Annotated[tuple[str, ...], LengthLimit(WINDOWS_MAX), Each(_IS_WINDOW)] = setting(
        (), ANY_ADMIN, is_live=True
    )
    """Hours in which a restart may begin, such as `["Mon-Fri 22:00-05:00", "Sun 00:00-24:00"]`. Empty: at any time. A
    window without days is daily. `atoll doctor` shows the next one."""

    time_zone: Annotated[str, LengthLimit(64), is_time_zone] = setting("", ANY_ADMIN, is_live=True)
    """Time zone of the windows, of `membership.transfers` and of the counts of streams, such as `Europe/Berlin`.
    Empty: the machine's."""

    @property
    def schedule(self) -> MaintenanceWindows:
        """Both keys, for the state machines."""
        return MaintenanceWindows(self.windows, self.time_zone)
