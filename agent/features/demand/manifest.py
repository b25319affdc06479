"""What autoscaling adds to the core."""

from agent.foundation.feature_manifest import Manifest, OnDemand, Part

MANIFEST = Manifest(
    machines=("logic.dormant:DormantPlacement",),
    parts=(
        Part("DemandObserver", "gateway.demand_counts:DemandCounts"),
        Part("ScalingReports", "cli.placement:PlacementReports"),
    ),
    daemon=(OnDemand("daemon.feature:wire_placement", "daemon.dormant:DORMANT"),),
)
