"""``atoll demo``: five sites on this machine meet, serve, train, lose their aggregator and go on.

Nothing in it is staged: the sites are ordinary daemons driven through their ordinary command line,
and every claim that is printed was checked; the first that does not hold ends the demo with code 1.
"""

import argparse
import sys
from pathlib import Path

from agent.cli.shared.demo_cluster import DemoFailed
from agent.drivers.system.extras import require
from agent.features.demo.cli.story import Story
from agent.foundation.errors import AtollError

INTERRUPTED = 130


def demo(command: argparse.Namespace) -> int:
    """Run the demo; 0 if everything it shows was true."""
    parser = argparse.ArgumentParser(
        prog="atoll demo", description="Run five sites on this machine and show what they do."
    )
    parser.add_argument("--keep", action="store_true", help="leave the sites running and print commands to try")
    parser.add_argument("--rounds", type=int, default=6, help="training rounds (default 6)")
    parser.add_argument("--data", type=Path, help="directory with MNIST as IDX files (default .cache/mnist)")
    parser.add_argument("--folder", type=Path, help="where the sites keep their state (default: a new one in /tmp)")
    parser.add_argument("--figures", type=Path, help="also write the measured results as JSON")
    args = parser.parse_args(list(command.arguments))
    if not 3 <= args.rounds <= 50:  # noqa: PLR2004 - one before the kill, one with it, one after
        parser.error("--rounds: from 3 to 50")
    require("demo", "the demo cannot run here")
    story = Story(args.folder, args.data, args.rounds, keep=args.keep)
    try:
        story.run()
    except (DemoFailed, AtollError) as error:
        story.screen.failed(str(error), story.cluster.folder if story.cluster else None)
        return 1
    except KeyboardInterrupt:
        return INTERRUPTED
    finally:
        story.end()
    if args.figures is not None:
        args.figures.write_text(story.figures_json())
    sys.stdout.flush()
    return 0
