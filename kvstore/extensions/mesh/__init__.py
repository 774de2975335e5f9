"""A service mesh and an API gateway, built on Envoy and configured like Istio.

The modules of this package parse, validate and merge Istio and Gateway API resources, and perform
no I/O. Start with the types in `resources.model`. `manifests.parser` builds them from manifests and
stored JSON, using the fields that the types declare (`schema.fields`). `policy.precedence` decides
which resource applies where, and `lint` warns about likely misconfiguration. `envoy`, `proxyless`
and `policy.call_policy` translate resources for each client type.

These subpackages connect them to the rest of kvstore:

- `services`: the RPCs for resources, API keys and workload certificates
- `xds`: the server from which Envoy and gRPC get their configuration
- `ext_authz`: checks API keys and quotas for gateways
- `dns`: the names of sidecars and gateways
- `agent`: runs Envoy as a sidecar or a gateway
- `cli`, `ui`: the `mesh` and `gateway` commands, and the web UI's endpoints
"""

from kvstore.base.extension import CommandEntry, Extension
from kvstore.extensions.mesh.flags import MESH_FLAGS

EXTENSION = Extension(
    __name__,
    flags={"Workload identity": MESH_FLAGS},
    component="component:configure_mesh",
    always_on=True,
    tables="services.config:TABLES",
    rpcs={
        "kvstore.identity.v1.Identity": {
            "checked": "Sign",
            "authenticated": "Authorities",
            "admin": "Rotate",
        },
        "kvstore.mesh.v1.Mesh": {
            "checked": "Apply Get Delete Lint Explain Follow GetTraffic AllocateAddresses"
        },
        "kvstore.gateway.v1.Gateway": {
            "checked": "SetPlan PutPlan ListPlans DeletePlan CreateKey ImportKey ListKeys "
            "ChangePlan RotateKey RevokeKey Apply GetUsage"
        },
        "envoy.service.auth.v3.Authorization": {"failover": "Check"},
        "envoy.service.discovery.v3.AggregatedDiscoveryService": {
            "checked": "StreamAggregatedResources DeltaAggregatedResources"
        },
    },
    contributions={"ui.handlers": "ui.mesh:HANDLERS"},
    agent="agent.addon:ADDON",
    commands={
        "mesh": CommandEntry(
            f"{__name__}.cli.mesh",
            "mesh",
            "Manage the service mesh: routing, retries and authorization.",
            "Services",
        ),
        "gateway": CommandEntry(
            f"{__name__}.cli.gateway",
            "gateway",
            "Run the API gateway; manage API keys and usage plans.",
            "Services",
        ),
    },
    owned_keys="key_copies:MeshKeyOwner",
    audit_rules="audit_rules:AUDIT_RULES",
)
