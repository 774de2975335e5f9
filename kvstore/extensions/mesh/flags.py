"""The flags for workload identities."""

from __future__ import annotations

from kvstore.base.flag import Flag, FlagType, implemented

MESH_FLAGS: tuple[Flag, ...] = (
    implemented(
        "mesh-domain",
        FlagType.TEXT,
        "cluster.local",
        "Trust domain of the mesh. Identities are spiffe://<domain>/ns/<namespace>/sa/<service>, "
        "and host names are <service>.<namespace>.svc.<domain>.",
        is_extension=True,
    ),
    implemented(
        "mesh-certificate-ttl",
        FlagType.DURATION,
        "24h",
        "Lifetime of workload certificates. They are renewed when half of this time has passed.",
        is_extension=True,
    ),
)
