"""nginx and Caddy in front of the web UI, with the configurations of the manual."""

import re

from certificates import certificate
from daemon_cluster import ROOT

from tests.debian_programs import unpacked_program

NAME = "ops.example.org"
URL = f"https://{NAME}/atoll/"
PORT = 8443
NGINX = """daemon off; master_process off; pid pid; events {{}}
http {{
    access_log off;
    client_body_temp_path t; proxy_temp_path t; fastcgi_temp_path t; uwsgi_temp_path t; scgi_temp_path t;
    map $remote_user $groups {{ dana staff; omar "staff,platform"; eve "guests, platform"; }}
    server {{
        listen {host}:{port} ssl; ssl_certificate {pem}; ssl_certificate_key {key};
        {more}
        {manual}
    }}
}}"""
CADDY = """{{
    admin off
    auto_https off
}}
:{port} {{
    bind {host}
    tls {pem} {key}
    {manual}
}}"""


def from_manual(language: str, index: int = -1) -> str:
    text = (ROOT / "docs/operate/reverse-proxy.md").read_text()
    return re.findall(f"```{language}\n(.*?)```", text, re.DOTALL)[index]


def proxy_command(name, host, folder, site="", more=""):
    """The command of a proxy at ``host``. ``site``: for nginx, the scheme and host of a site on another machine."""
    template, *arguments = {
        "nginx": (NGINX, "-e", "stderr", "-p", folder, "-c"),
        "caddy": (CADDY, "run", "--adapter", "caddyfile", "--config"),
    }[name]
    pem, key = certificate(folder)
    manual = from_manual("text", ("nginx", "caddy").index(name))
    manual = manual.replace("http://127.0.0.1", site) if site else manual.replace("127.0.0.1", host)
    (folder / "conf").write_text(template.format(host=host, port=PORT, pem=pem, key=key, manual=manual, more=more))
    program = unpacked_program(name, ROOT / ".cache" / name, (name,))
    return [program, *arguments, folder / "conf"]
