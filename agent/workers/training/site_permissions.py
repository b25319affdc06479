"""What the operator allows this trainer beyond the usual sandbox, and the errors of code that needs more."""

from dataclasses import dataclass

from agent.logic.training.code_report_filter import NO_COMPILER, NO_NCCL


@dataclass(slots=True)
class Permissions:
    """Tells the trainer's own code what works here; the kernel enforces it."""

    has_nccl: bool = False
    may_compile: bool = False
    has_private_network: bool = False
    """It is one of several processes on the agent's machine, where ``[training.code] nccl`` applies."""

    def find_missing(self, error: BaseException) -> str:
        """Return the summary that names the setting whose lack has caused the error; empty for other errors."""
        is_of_inductor = getattr(error, "backend_name", "") == "inductor"  # its classes take a second to import
        if not self.may_compile and is_of_inductor:
            return NO_COMPILER
        is_of_nccl = isinstance(error, RuntimeError) and "nccl" in str(error).lower()
        if self.has_private_network and not self.has_nccl and is_of_nccl:
            return NO_NCCL
        return ""


PERMISSIONS = Permissions()
"""Set once, when the process confines itself."""
