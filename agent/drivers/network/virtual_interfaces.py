"""Names of virtual interfaces that do not lead to other hosts."""

BRIDGES = (
    "docker*",
    "br-*",
    "veth*",
    "virbr*",
    "vnet*",
    "cni*",
    "flannel*",
    "cali*",
    "podman*",
    "lxc*",
    "lxdbr*",
    "kube*",
)
"""Interface names used by container and virtual machine software; other hosts cannot reach addresses announced
there."""
