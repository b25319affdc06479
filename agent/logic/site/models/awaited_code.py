"""Keeps a job's version from replacing another one while no site runs the code that its requests need.

Changed code needs a new approval, which may take days. Until then the version stays loaded, but answers nobody and is
not announced. So all sites keep the former version as their default, as they do while a version is being fetched.
"""

from collections.abc import Collection, Container, Mapping

from agent.logic.serving.named.model_names import load_version, needs_code
from agent.logic.site.models.lifecycle import SiteModels
from agent.logic.site.models.member_index import MemberIndex
from agent.wire.catalog_documents import ModelVersion
from agent.wire.gateway_control_messages import model_key

WAITS_FOR_CODE = "it waits until a site runs its job's code"


def code_key(version: ModelVersion) -> bytes:
    """Return the key of the version that runs the job's code for this one."""
    return model_key(version.name, load_version(version.version))


class AwaitedCode:
    """Says which loaded versions lack their job's code, and which of them must therefore wait."""

    def __init__(self, models: SiteModels, index: MemberIndex) -> None:
        self._models = models
        self._index = index
        self._replaced: dict[bytes, ModelVersion] = {}
        """For the key of each version with code that may replace another, that other one."""
        self._with_code: Collection[tuple[str, str]] = ()
        self._with_same_code: set[bytes] = set()
        self._named_by_admin: Container[str] = ()

    def update(
        self,
        formers: Mapping[str, ModelVersion],
        loads: Mapping[tuple[str, str], ModelVersion],
        named_by_admin: Container[str],
    ) -> None:
        """Note which versions may have to wait.

        Args:
            formers: by model, the working version that is about to be replaced.
            loads: see ``load_versions``.
            named_by_admin: the models whose next version an admin has chosen. That waits for no approval.
        """
        self._named_by_admin = named_by_admin
        self._with_code = loads.keys()
        self._replaced = {}
        self._with_same_code = set()
        for (name, number), load in loads.items():
            former = formers.get(name)
            if former is None or former.version == number:
                continue
            key = model_key(name, number)
            self._replaced[key] = former
            former_load = loads.get((name, former.version))
            if former_load is not None and former_load.manifest == load.manifest:
                self._with_same_code.add(key)

    def find_replaced(self, key: bytes) -> ModelVersion | None:
        """Return the version that answers while this one waits for its code; None if this one does not wait."""
        former = self._replaced.get(key)
        item = self._models.items.get(key)
        if former is None or item is None or not self._runs_nowhere(item.version):
            return None
        # Applications that send only tensors need no approval, and lose nothing by the next version of the same code.
        is_no_worse = key in self._with_same_code and self._runs_nowhere(former)
        needs_no_approval = is_no_worse or former.name in self._named_by_admin
        return None if needs_no_approval and self.is_refused(item.version) else former

    def is_waiting(self, key: bytes) -> bool:
        """Whether a version is loaded, and must not answer yet."""
        return self.find_replaced(key) is not None

    def list_waiting(self) -> set[bytes]:
        """Return the keys of all such versions."""
        return set(filter(self.is_waiting, self._replaced.keys() & self._models.items.keys()))

    def may_wait(self) -> bool:
        """Whether a version lacks its code, and so has to wait if another site turns out to serve an earlier one."""
        keys = (model_key(name, number) for name, number in self._with_code)
        items = self._models.items
        return any(self._runs_nowhere(items[key].version) for key in keys if key in items)

    def is_refused(self, version: ModelVersion) -> bool:
        """Whether this site has refused the code that a version needs, and no other site runs it."""
        code = self._models.items.get(code_key(version)) if self._runs_nowhere(version) else None
        return code is not None and code.stage == "refused"

    def _runs_nowhere(self, version: ModelVersion) -> bool:
        """Whether a version needs code that no site runs. Only its loaded file tells whether it needs any."""
        item = self._models.items.get(model_key(version.name, version.version))
        if item is None or item.stage != "ready" or not needs_code(item.metadata):
            return False
        key = code_key(version)
        code = self._models.items.get(key)
        return key not in self._index.ready and (code is None or code.stage != "ready")
