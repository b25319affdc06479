"""Settings from the catalog: trying them at this site, going back, and showing where they stand.

The decisions are in ``agent.features.fleet_settings.logic.settings_rollout``, the rules of what a site takes in ``agent.config``.
"""
