"""Shows where the demand and the copies of models are. ``agent.placement`` decides on them."""
