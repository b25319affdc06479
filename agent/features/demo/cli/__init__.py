"""The demo's command: the story, its screen and the checks of its claims."""
