"""Gives a lost site a certificate with a join token."""

import argparse
import asyncio
import os
from dataclasses import replace

from agent.cli.shared.config_lookup import config_path, own_config
from agent.cli.site.environment_proxy import keep_proxy
from agent.cli.site.join import announced, keep_seeds
from agent.cli.site.join_client import ConnectOptions, IssuedCredentials, admit
from agent.cli.site.rejoin import KeyIsGone, readmit
from agent.config.initial_config_file import render
from agent.config.proxy_settings import proxy_of
from agent.config.read import parse
from agent.config.settings import SiteSettings
from agent.drivers.system import keystore
from agent.drivers.system.clock import wall
from agent.features.backups.cli.recovery.workspace import Workspace
from agent.foundation.errors import ConfigError, Refused
from agent.logic.identity.expired_certificate_instructions import may_keep_state
from agent.logic.identity.join_tokens import Token

ADDRESS_TIMEOUT_S = 30.0
"""As for ``atoll join``."""


def renew_with_token(args: argparse.Namespace, token: Token, settings: SiteSettings) -> keystore.SiteKeys | None:
    """Have the keys on this machine certified again, if an expired certificate is all that keeps them out."""
    try:
        keys = keystore.load(settings.identity_dir)
    except ConfigError:
        return None
    if wall() <= keys.identity.not_after or not may_keep_state(keys.identity, wall()):
        return None
    ways = _find_ways(token, settings)
    try:
        admission = readmit(token, keys, settings, own_config(args), timeout_s=ADDRESS_TIMEOUT_S, ways=ways)
    except KeyIsGone:
        return None
    return _store(admission, settings)


def admit_with_token(args: argparse.Namespace, token: Token, workspace: Workspace) -> Workspace:
    """Have new keys certified. The returned workspace uses the environment's proxy, if only that reaches the issuer."""
    settings = workspace.agent
    is_repeated = (settings.identity_dir / "chain.pem").exists()
    private = keystore.load(settings.identity_dir) if is_repeated else keystore.prepare_join(settings.identity_dir)
    keys = keystore.JoinKeys(private.site_private, private.gossip_private)
    try:
        admission = admit(token, keys, ADDRESS_TIMEOUT_S, _find_ways(token, settings))
    except Refused:
        if not is_repeated:
            raise
        return workspace  # the token has expired since the first attempt
    if admission.proxy is not None and settings.network.proxy is None:
        found = keep_proxy(admission.proxy, workspace.settings, config_path(args))
        network = replace(parse(render(found), "the proxy").network, inbound=settings.network.inbound)
        workspace = Workspace(replace(workspace.settings, network=network), found)
    _store(admission, settings)
    return workspace


def _find_ways(token: Token, settings: SiteSettings) -> ConnectOptions:
    return ConnectOptions(settings.seeds, proxy_of(settings.network), os.environ, lambda: announced(token, settings))


def _store(admission: IssuedCredentials, settings: SiteSettings) -> keystore.SiteKeys:
    asyncio.run(keep_seeds(settings, admission.seeds))
    reply = admission.reply
    return keystore.complete_join(settings.identity_dir, chain=reply.chain, root=reply.root, trust=reply.trust)
