"""What autoscaling adds to the core."""

from agent.foundation.feature_manifest import Daemon, Manifest, OnDemand, Part

MANIFEST = Manifest(
    daemon=Daemon(wirings=(OnDemand("daemon.feature:wire_placement", "daemon.dormant:DORMANT"),)),
    machines=("logic.dormant:DormantPlacement",),
    parts=(
        Part("DemandObserver", "gateway.demand_counts:DemandCounts"),
        Part("ScalingReports", "cli.placement:PlacementReports"),
    ),
)
