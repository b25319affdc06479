"""Alerts by webhook, e-mail, chat, PagerDuty or Alertmanager when something is wrong, and when that is resolved."""
