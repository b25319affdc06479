"""``ways_out.py FILE run ...``, as a ``Daemon.script``: the agent, which writes down what its features have registered.

The file has the questions that change nothing, and the role of each path that the web UI serves to a GET. It is written
when the web UI starts.
"""

import json
import sys
from pathlib import Path

from agent.cli.main import main
from agent.daemon.core.feature_interface import Core
from agent.features.web_ui.daemon.page.server import PageServer


def run() -> int:
    file, questions = Path(sys.argv.pop(1)), []
    add, application = Core.add, PageServer._application

    def note_feature(core, feature):
        questions.extend(answer.question.name for answer in feature.questions if not answer.question.is_audited)
        return add(core, feature)

    def note_routes(server, routes):
        pages = {route.path: getattr(route, "role", "admin") for route in routes if route.method == "GET"}
        file.write_text(json.dumps({"questions": sorted(questions), "pages": pages}))
        return application(server, routes)

    Core.add, PageServer._application = note_feature, note_routes
    return main(sys.argv[1:])


if __name__ == "__main__":
    sys.exit(run())
