"""A site's consent to erasures that are ordered for the whole fleet."""

from dataclasses import dataclass
from typing import Annotated

from agent.config.field_validators import IS_NAME, named_keys, read_named_keys
from agent.config.sections.people import PEOPLE_MAX
from agent.foundation.setting_declaration import FILE_ONLY, setting
from agent.foundation.toml_reading import Each, LengthLimit


@dataclass(frozen=True, slots=True)
class ErasureSection:
    """Who may erase a person here with `atoll dataset forget --fleet`; see docs/compliance/erasure.md."""

    admins: bool = setting(False, FILE_ONLY, is_live=True)
    """Whether every admin of the cluster may. This site then learns the keys of the erased persons."""

    officers: Annotated[tuple[str, ...], LengthLimit(PEOPLE_MAX), named_keys] = setting((), FILE_ONLY, is_live=True)
    """Others who may, such as `["dpo=PUBLIC"]`, with the 64 hex digits that `atoll admin key` prints. They need not be
    admins."""

    except_datasets: Annotated[tuple[str, ...], LengthLimit(256), Each(IS_NAME)] = setting((), FILE_ONLY, is_live=True)
    """Datasets in which the same key means somebody else, such as staff beside patients. Receipts name them."""

    @property
    def is_given(self) -> bool:
        """Whether anybody may."""
        return self.admins or bool(self.officers)

    @property
    def officers_by_key(self) -> dict[bytes, str]:
        """``officers``: names by raw public key."""
        return read_named_keys(self.officers)
