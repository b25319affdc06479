"""What ``atoll serve`` prints when its site is ready."""

import shlex
from contextlib import suppress

from agent.cli.serve.access import Access, page_link
from agent.cli.serve.example_probe import Example
from agent.cli.serve.local_site import LocalSite
from agent.cli.shared.config_lookup import is_default_site
from agent.cli.shared.local_site_folder import LocalSiteFolder, list_member_sites, name_sites
from agent.cli.shared.output import clean
from agent.foundation.errors import NotFound


def find_page_link(site: LocalSite) -> str | None:
    """Return a link to the web UI; None in a program without one."""
    with suppress(NotFound):
        return page_link(site)
    return None


def chat_arguments(folder: LocalSiteFolder, access: Access, model: str) -> list[str]:
    """Return the arguments of the command that chats with the model at this site."""
    return ["chat", model, *_config_option(folder), *(["--token-file", str(folder.token)] if access.token else [])]


def print_example(folder: LocalSiteFolder, access: Access, model: str, example: Example) -> None:
    """Print how to ask the model."""
    print(f"\n  {example.command}")
    if example.is_chat:
        print(f"  {shlex.join(['atoll', *chat_arguments(folder, access, model)])}")
    print()
    if example.problem:
        print(f"Put in your own values. With these made-up ones, the response is: {clean(example.problem)}\n")
    elif not example.is_tested:
        print("Put in your own values. These are made up, and have not been sent to the model.\n")


def print_site(site: LocalSite, access: Access, *, can_add_sites: bool) -> None:
    """Print the token, the link to the web UI, and what else the user can do."""
    folder = site.folder
    option = "".join(f" {shlex.quote(word)}" for word in _config_option(folder))
    if access.token:
        print(f"token      {access.token}")
        if access.replaces_token:
            print("           it is new, and the former one works no more")
        print(f"           every request needs it as its API key; {folder.token} keeps it for the next start")
    elif not access.is_local:
        print('WARNING    anybody who reaches this port can use it, because of [listen] http_tokens = "never"')
    if access.certificate:
        print(f"TLS        the certificate is self-signed. Give other clients a copy of {access.certificate},")
        print("           in Python as SSL_CERT_FILE; or use --plain-http in a network that you trust")
    if link := find_page_link(site):
        print(f"web UI     {link}")
        print(f"           the link works once; `atoll ui{option}` prints another")
    print(f"commands   such as `atoll status{option}` work in another terminal")
    if folder.is_in_cluster():
        print(f"cluster    this site is open to the others, which `atoll members{option}` lists")
    elif joined := name_sites(list_member_sites()):
        print(f"separate   this site is not {joined}, and the sites of that cluster do not get the model")
    if can_add_sites:
        print(f"more sites `atoll site add NAME{option}` prints the command for another machine")


def describe_staying_model(folder: LocalSiteFolder, model: str) -> str:
    """Return what the end of ``atoll serve`` means for a cluster's model."""
    undeploy = shlex.join(["atoll", "model", "undeploy", model, *_config_option(folder)])
    return (
        f"atoll: {model} stays in service at the cluster's sites, and at this one whenever it runs;"
        f" to end that, run `{undeploy}` while it does"
    )


def _config_option(folder: LocalSiteFolder) -> list[str]:
    return [] if is_default_site(folder.config) else ["--config", str(folder.config)]
