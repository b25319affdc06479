"""``python -m agent.drivers.launcher_rank FOLDER``: the program that a launcher runs once for each rank.

It keeps this name, because the hosts may have another release than the agent that names it.
"""

from agent.features.launcher.drivers.rank import main

if __name__ == "__main__":
    main()
