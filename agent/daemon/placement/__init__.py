"""Shows where the demand and the copies of models are. ``agent.logic.placement`` decides on them."""
