"""Shows where the demand and the copies of models are. ``agent.features.demand.logic`` decides on them."""
