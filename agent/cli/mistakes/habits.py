"""What users of Ollama, Docker, kubectl and Tailscale type, and Atoll's commands for it."""

from typing import Final

from agent.cli.models.model_source import OLLAMA_URL

_FROM_HUB: Final = "atoll serve hf:OWNER/NAME --chat  # a model from Hugging Face"
_FROM_OLLAMA: Final = f"atoll serve {{name}} --upstream {OLLAMA_URL} --chat  # the one that Ollama runs on this machine"
_REMOVE: Final = ("atoll model remove {model_version}  # takes this version out of service at all sites",)
_UNLOAD: Final = ("atoll model unload {model}  # stops serving it at this site",)
_PUSH: Final = (
    "atoll serve {source}  # serves it on this machine until Ctrl-C",
    "atoll model push {source}  # publishes it in a running cluster",
)
_SITES: Final = "node|nodes|no|site|sites|worker|workers|machines"
_SHOW: Final = "show|describe|inspect|info"
_DELETE: Final = "rm|rmi|delete|remove"

# The first pattern that fits counts. It has to cover all words up to the first option, unless it ends in ``...``.
#
#     a|b        one of these words
#     MODEL      a model that the site knows; gives {model}, and {model_version} with its default version
#     PREDICTOR  likewise, but no language model
#     SITE       a site of the cluster; gives {site}
#     SOURCE     a file, or a model at Hugging Face; gives {source}
#     TOML       a file of settings or of catalog entries; gives {name}
#     NAME       any word; gives {name}
#
# The words after the pattern are added to each command. A command of a missing feature is left out.
# One with a comment is only suggested, even if it changes nothing.
HABITS: Final[dict[str, tuple[str, ...]]] = {
    "-v|-V": ("atoll version",),
    # Lists
    "list|ls|models|images": ("atoll model list",),
    "models|image|images list|ls": ("atoll model list",),
    "list|ls|get models|images": ("atoll model list",),
    "ps|top|stats": ("atoll model status",),
    "model ps": ("atoll model status",),
    "get pods|pod|po|all": ("atoll model status",),
    "nodes|sites|workers|machines": ("atoll members",),
    f"list|ls|get {_SITES}": ("atoll members",),
    f"{_SITES} list|ls": ("atoll members",),
    "jobs": ("atoll job list",),
    "list|ls|get jobs": ("atoll job list",),
    "get deployments|deploy": ("atoll get deployment",),
    "info|ip|whoami|cluster-info": ("atoll status",),
    "netcheck": ("atoll doctor",),
    "ping NAME": ("atoll members --find {name}  # shows whether the site responds",),
    # One model or site
    f"{_SHOW}|status MODEL": ("atoll model status {model}",),
    f"{_SHOW} SITE": ("atoll status {site}",),
    f"{_SHOW} {_SITES} NAME": ("atoll status {name}",),
    f"{_SHOW} model|pod|deployment NAME": ("atoll model status {name}",),
    f"{_SHOW} job NAME": ("atoll job show {name}",),
    f"{_SHOW} NAME": ("atoll model status {name}",),
    f"model {_SHOW} NAME": ("atoll model status {name}",),
    "logs MODEL": ("atoll model logs {model}",),
    # Getting a model
    "pull|push|create|deploy SOURCE": _PUSH,
    "model pull SOURCE": _PUSH,
    "pull NAME": (_FROM_HUB, _FROM_OLLAMA),
    "model pull NAME": (_FROM_HUB, _FROM_OLLAMA),
    "model push SOURCE NAME": ("atoll model push {source} --name {name}",),
    "create NAME": ("atoll model push FILE --name {name}  # FILE is the model itself, such as a GGUF file",),
    "search|find ...": (f"{_FROM_HUB}; search for it on that website",),
    "serve|up|start": (
        "atoll serve FILE  # serves a model on this machine; FILE may be hf:OWNER/NAME",
        "atoll run  # runs the agent of a site that `atoll init` or `atoll join` has set up",
    ),
    # Using a model
    "run TOML": ("atoll run --config {name}",),
    "run|exec|chat PREDICTOR ...": ("atoll infer {model} NAME=VALUE  # it is no language model",),
    "run|exec|chat MODEL ...": ("atoll chat {model}",),
    "model run PREDICTOR ...": ("atoll infer {model} NAME=VALUE  # it is no language model",),
    "model run MODEL ...": ("atoll chat {model}",),
    "run|chat SOURCE ...": ("atoll serve {source} --chat",),
    "run|exec NAME ...": (_FROM_HUB, _FROM_OLLAMA, "atoll model list  # the models that the cluster has"),
    "model run NAME ...": (_FROM_HUB, _FROM_OLLAMA),
    "ask NAME ...": ("atoll infer {name}",),
    "scale MODEL": ("atoll model push FILE --name {model}  # FILE is the file that it has now; takes --replicas N",),
    # Ending
    "stop|kill|unload MODEL": _UNLOAD,
    "model stop MODEL": _UNLOAD,
    "stop|cordon SITE": ("atoll drain {site}  # other sites send it no more work", "atoll stop  # run it at that site"),
    "uncordon SITE": ("atoll undrain {site}",),
    "stop|kill NAME": ("atoll model unload {name}  # stops serving a model at this site",),
    "restart MODEL": ("atoll model unload {model}  # and then: atoll model load",),
    "start|load MODEL": ("atoll model load {model}",),
    "down": ("atoll stop  # stops this site's agent", "atoll drain  # only takes no more work from other sites"),
    f"{_DELETE} MODEL": _REMOVE,
    f"{_DELETE} model|deployment MODEL": _REMOVE,
    f"model {_DELETE} MODEL": _REMOVE,
    "model retire MODEL": ("atoll model retire {model_version}",),
    f"{_DELETE} {_SITES} NAME": ("atoll site retire {name}",),
    f"{_DELETE} NAME": ("atoll model remove {name}:VERSION  # atoll model list shows the versions",),
}

OPTIONS: Final[dict[str, tuple[str, ...]]] = {
    "-o json": ("--json",),
    "--output json": ("--json",),
    "--format json": ("--json",),
    "-ojson": ("--json",),
    "-o wide": ("",),
    "-f": ("--follow", ""),
    "--filename": ("",),
    "--tail": ("--lines",),
    "-n": ("--lines", "--name"),
    "-t": ("--name",),
    "--tag": ("--name",),
    "-p": ("--port",),
    "-c": ("--config",),
    "-y": ("--yes",),
    "-a": ("--all", ""),
    "-A": ("--all", ""),
    "--all": ("",),
    "-it": ("",),
    "--rm": ("",),
}
"""Options of other programs, each with Atoll's. The first that the command has counts; an empty one drops it."""
