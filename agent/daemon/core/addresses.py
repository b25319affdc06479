"""The addresses at which this site listens, and those that it announces."""

import socket

from agent.config.announced_addresses import Location, plan_addresses
from agent.config.encryption import require_encryption
from agent.config.settings import SiteSettings
from agent.daemon.core import listen_checks, persistent_listeners
from agent.drivers.system.systemd import Notifier


class Addresses:
    """The addresses of one run of the site."""

    def __init__(self, settings: SiteSettings) -> None:
        """Looks up the announced names, which blocks."""
        self.plan = plan_addresses(settings)
        self.resolved = self.plan.resolve()
        self.mesh_hosts: tuple[str, ...] = ()
        """Where to listen for other sites; none if the site accepts no connections."""
        self.kept: dict[str, socket.socket] = {}
        """See ``persistent_listeners``."""
        self.may_clients_wait = False
        """Whether this start may be a restart, during which clients have connected."""
        self.is_restart = False
        """Whether an earlier run has left its sockets to this one."""

    @property
    def mesh_host(self) -> str:
        """The address at which TCP listens: the last of ``mesh_hosts``, whose wildcard accepts all connections."""
        return self.mesh_hosts[-1] if self.mesh_hosts else ""

    def claim(self, notifier: Notifier) -> Location:
        """Check that all ports are free, and open the sockets that outlast a restart; return what to announce.

        Raises:
            ConfigError: a port, or the certificate for applications, cannot be used.
        """
        settings, own = self.plan.settings, self.plan.own()
        self.kept = persistent_listeners.taken_over(settings.listen)
        self.is_restart = bool(self.kept)
        self.may_clients_wait = notifier.is_active or self.is_restart
        require_encryption(settings)
        listen_checks.require_certificate(settings.listen)
        self.mesh_hosts = own.binds if settings.network.inbound else ()
        listen_checks.require_free(settings.listen, self.mesh_hosts, kept=self.kept)
        for name in (persistent_listeners.HTTP, persistent_listeners.GRPC):
            if name not in self.kept and (one := persistent_listeners.opened(settings.listen, notifier, name)):
                self.kept[name] = one
        return self.plan.locate(own, self.resolved)
