"""The median of each parameter; it holds against any minority of bad sites, but learns less from sites that differ.

Source: Yin et al. 2018, "Byzantine-Robust Distributed Learning: Towards Optimal Statistical Rates".
"""

from agent.workers.aggregation.robust_rule import RobustRule

RULE = RobustRule
