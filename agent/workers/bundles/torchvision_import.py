"""Lets torchvision be imported without its compiled operators.

PyPI's torchvision is linked to the CUDA build of one version of PyTorch, so beside any other its libraries do not load.
torchvision allows for that: its models and transforms are plain Python, and its operators raise an error when they are
called. But one of its modules, which only tells PyTorch's compiler the shapes of those operators, then fails the
import.
"""

import sys
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType

SHAPES_OF_OPERATORS = "torchvision._meta_registrations"
OPERATOR_CHECKS = ("_assert_has_ops", "_assert_has_image_ops")
"""The functions of torchvision that raise that error."""
NO_OPERATORS = (
    "this torchvision was built for another PyTorch, so nms, roi_align and torchvision.io are missing: bring the wheel"
    " that fits the sites' PyTorch, see docs/train/your-code.md (Packages)"
)


class _WithoutShapes(MetaPathFinder, Loader):
    """Supplies an empty module in place of the module with the operators' shapes, if the operators are missing."""

    def find_spec(self, fullname: str, *_: object, **__: object) -> ModuleSpec | None:
        if fullname != SHAPES_OF_OPERATORS:
            return None
        has_operators = getattr(sys.modules.get("torchvision.extension"), "_has_ops", None)
        return None if has_operators is None or has_operators() else ModuleSpec(fullname, self)

    def exec_module(self, module: ModuleType) -> None:
        """Leave it empty."""


_FINDER = _WithoutShapes()


def allow_missing_operators() -> None:
    """Apply to all later imports of this process."""
    if _FINDER not in sys.meta_path:
        sys.meta_path.insert(0, _FINDER)
