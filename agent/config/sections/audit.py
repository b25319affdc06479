"""The section ``[audit]``."""

from typing import Annotated

from agent.foundation.frozen_struct import Struct
from agent.foundation.setting_declaration import FILE_ONLY, setting
from agent.foundation.toml_reading import Between


class AuditSection(Struct):
    """The log of what has left the site. See docs/compliance/audit.md."""

    # The log records what admins do, so none of them may shorten it.
    keep_days: Annotated[int | None, Between(1, 36_500)] = setting(None, FILE_ONLY, is_live=True, example=400)
    """Entries are deleted once they are so old, days. By default, none is ever deleted."""
