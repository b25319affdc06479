"""``python -m agent.simulation WORLD``: run a simulation from a seed and check its rules."""

import sys
from argparse import ArgumentParser
from importlib import import_module

WORLDS = {
    "membership": ("agent.simulation.membership_scenarios", "join, kill, cut, heal"),
    "register": ("agent.simulation.register_world", "one CASPaxos register under faults"),
    "job": ("agent.simulation.job_world", "one federated job under faults"),
    "chaos": ("agent.simulation.job_chaos", "many federated jobs, each with troubles of its own"),
    "busy": ("agent.simulation.busy.command", "a large job in real sizes and times: how much its sites train"),
    "requests": ("agent.simulation.request_world", "requests through sites that fail, hang and refuse"),
    "routing": ("agent.simulation.routing_world", "a skewed load beside an oracle"),
    "conversations": ("agent.simulation.conversation_world", "texts, with and without memory of who read them"),
    "rollout": ("agent.simulation.rollout_world", "a new version in waves under faults"),
    "fleet": ("agent.simulation.fleet.command", "whole sites: what each pays, and how they recover"),
}


def main(arguments: list[str]) -> int:
    """Run the chosen simulation; return 0 if every rule held."""
    parser = ArgumentParser(prog="python -m agent.simulation", description=__doc__)
    commands = parser.add_subparsers(dest="world", required=True)
    chosen = arguments[0] if arguments else ""
    for name, (module, summary) in WORLDS.items():
        command = commands.add_parser(name, help=summary)
        if name == chosen:
            import_module(module).add_arguments(command)
    args = parser.parse_args(arguments)
    return int(import_module(WORLDS[args.world][0]).run(args))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
