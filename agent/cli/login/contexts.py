"""``atoll context`` and ``atoll logout``: the logins of this machine."""

import argparse
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from agent.cli.login.login import describe_key
from agent.cli.shared import contexts
from agent.cli.shared.context_choice import chosen_context, current_context, has_packaged_site
from agent.cli.shared.login_connection import LoginReply, connect, describe
from agent.cli.shared.output import clean, print_json, print_table
from agent.foundation.errors import AtollError, NotFound, Unreachable
from agent.logic.identity.invitations import ExportedLogin, LoginSite, encode_login


def list_contexts(args: argparse.Namespace) -> int:
    """Print the contexts, and mark the one that commands use."""
    used = chosen_context(args)
    stored = [contexts.load_context(name) for name in contexts.list_names()]
    rows = [
        {
            "name": context.name,
            "is_used": context.name == used,
            "cluster": context.cluster.hex(),
            "sites": [site.name for site in context.invitation.sites],
        }
        for context in stored
    ]
    if args.json:
        print_json({"contexts": rows})
        return 0
    cells = [
        (context.name, "yes" if context.name == used else "", context.cluster.hex()[:16], _names(context))
        for context in stored
    ]
    print_table(("context", "in use", "cluster", "sites"), cells, nothing="There is none; `atoll login` adds one.")
    return 0


def use(args: argparse.Namespace) -> int:
    """Make a context the current one."""
    context = contexts.load_context(args.name)
    contexts.set_current(context.name)
    if args.json:
        print_json({"context": context.name})
    elif chosen_context(args) == context.name:
        print(f"commands now use {context.name} ({_names(context)})")
    else:
        cause = "this machine is a site" if has_packaged_site() else "the environment names another login"
        print(f"{context.name} is the current context, but {cause}, so commands need --context {context.name}")
    return 0


def show(args: argparse.Namespace) -> int:
    """Ask each site of the login about the key."""
    context = _chosen(args)
    key, sites = context.key, context.invitation.sites
    with ThreadPoolExecutor(len(sites)) as pool:
        answers = dict(zip(sites, pool.map(partial(_try_site, context), sites), strict=True))
    welcome = next((answer for answer in answers.values() if isinstance(answer, LoginReply)), None)
    problems = {site: _problem(answer) for site, answer in answers.items()}
    if args.json:
        rows = [{"name": site.name, "problem": problem} for site, problem in problems.items()]
        print_json(
            {"context": context.name, "cluster": context.cluster.hex(), "sites": rows, **describe_key(key, welcome)}
        )
        return int(welcome is None)
    print(f"context  {context.name}, of the cluster {context.cluster.hex()[:16]}")
    print(f"key      {key.public_key().public_bytes_raw().hex()}")
    if welcome is not None:
        print(f"you are  {clean(welcome.name)}")
        print(f"roles    {clean(', '.join(welcome.roles))}")
        print(f"models   {clean(welcome.models or 'none')}")
    for site, problem in problems.items():
        print(f"site     {describe(site)}: {clean(problem or 'takes your key')}")
    return int(welcome is None)


def export(args: argparse.Namespace) -> int:
    """Print the value for ``ATOLL_LOGIN``."""
    context = _chosen(args)
    text = encode_login(ExportedLogin(context.invitation, context.key.private_bytes_raw()))
    if args.json:
        print_json({"login": text})
    else:
        print(text)
    print(f"atoll: this holds the key of {context.name}; store it only as the secret ATOLL_LOGIN", file=sys.stderr)
    return 0


def logout(args: argparse.Namespace) -> int:
    """Forget a context. A key that the user has brought, or that another context uses, stays."""
    context = contexts.load_context(args.name)
    key = context.key_source
    assert isinstance(key, Path), "it is stored"
    contexts.delete_context(context.name)
    if current_context() == context.name:
        contexts.set_current("")
    is_shared = any(contexts.load_context(name).key_source == key for name in contexts.list_names())
    is_deleted = key.parent == contexts.keys_folder(context.cluster) and not is_shared and not args.keep_key
    if is_deleted:
        key.unlink(missing_ok=True)
    if args.json:
        print_json({"context": context.name, "key": str(key), "is_key_deleted": is_deleted})
    else:
        print(f"forgot {context.name}; its key {key} {'is deleted' if is_deleted else 'stays'}")
        print("copies of the key work until an admin removes it from the cluster")
    return 0


def _chosen(args: argparse.Namespace) -> contexts.Context:
    if not (name := chosen_context(args)):
        raise NotFound("commands use no login here", mend="name one with --context, or add one with `atoll login`")
    return contexts.load_context(name)


def _names(context: contexts.Context) -> str:
    return ", ".join(site.name for site in context.invitation.sites)


def _try_site(context: contexts.Context, site: LoginSite) -> LoginReply | AtollError:
    try:
        connection, welcome = connect(site, context.invitation.root, context.key, "api")
    except AtollError as error:
        return error
    connection.close()
    return welcome


def _problem(answer: LoginReply | AtollError) -> str:
    if isinstance(answer, LoginReply):
        return ""
    return answer.why if isinstance(answer, Unreachable) else str(answer)
