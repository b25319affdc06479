"""Checks that this machine has what ``[training.code]`` allows: namespaces for several processes, and compilers."""

from agent.cli.doctor.findings import Finding, fine, problem
from agent.cli.doctor.service import allowed_namespaces
from agent.config.sections.training import TrainingSection
from agent.drivers.processes.file_confinement import why_no_job_network
from agent.drivers.system.compiler_lookup import find_missing_tools


def processes_finding(training: TrainingSection) -> Finding:
    """Whether several processes can be confined together, and how they exchange tensors."""
    code = training.code
    if code.processes == 1:
        return fine("nccl has no effect with one process", "raise [training.code] processes, or remove nccl")
    otherwise = "or remove [training.code] nccl" if code.nccl else "or set [training.code] processes to 1"
    if why := why_no_job_network(has_nccl=code.nccl):
        return problem(
            f"jobs with several processes are refused, because their namespaces fail ({why})",
            f"allow user namespaces (docs/operate/platforms.md), {otherwise}",
        )
    needed, drop_in = ({"user", "net", "mnt"}, "training-nccl") if code.nccl else ({"user", "net"}, "processes")
    if (allowed := allowed_namespaces()) is not None and not needed <= allowed:
        return problem(
            "jobs with several processes are refused, because the service may not make their namespaces",
            f"install the drop-in {drop_in}.conf (docs/operate/install.md), {otherwise}",
        )
    evidence = f"up to {code.processes} in a private network, with {'NCCL or gloo' if code.nccl else 'gloo'}"
    is_slow = training.gpu >= 0 and not code.nccl
    return fine(evidence, "the GPUs exchange tensors through the CPU: set [training.code] nccl" if is_slow else "")


def compilers_finding(training: TrainingSection) -> Finding:
    """Whether ``torch.compile`` finds its tools."""
    if not (missing := find_missing_tools()):
        return fine("gcc, g++ and Python's headers are there")
    evidence, mend = f"torch.compile lacks {', '.join(missing)}", "apt install g++ python3-dev"
    if training.launcher.command:
        return fine(f"{evidence} on this machine", f"the launcher's hosts need them: {mend}")
    return problem(evidence, f"{mend}, or remove [training.code] compile")
