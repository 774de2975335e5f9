"""Consul's HTTP API (--listen-consul), on top of the registry and the store.

Start with the endpoints in `app`, and with `catalog.view`, which presents the catalog as Consul's
nodes, services and checks. `model` defines how Consul's records are stored. `federation` queries
other datacenters, and `dns` adds Consul's zone to the DNS server. `component`
validates the flags. `importer` and `config_files` read an existing Consul deployment, and
`local_agent` replaces the Consul agent on a host.
"""

from kvstore.base.extension import Extension, LocalPort
from kvstore.extensions.consul.flags import CONSUL_FLAGS

EXTENSION = Extension(
    __name__,
    flags={"Consul API and remote datacenters": CONSUL_FLAGS},
    tables="declarations:TABLES",
    instance_rules="model.instance_data:INSTANCE_RULES",
    health_fields=("maintenance", "of_node"),
    agent="config_files:ADDON",
    listeners=("listen-consul",),
    local_port=LocalPort("Consul", 8500),
    component="declarations:configure_consul",
    always_on=True,
    rpcs={"kvstore.consul.v1.Consul": {"admin": "ImportAcl"}},
    owned_keys="key_copies:ConsulKeyOwner",
    contributions={"ui.key_edits": "storage:keep_note"},
    prefix_flag="consul-kv-prefix",
    audit_rules="declarations:AUDIT_RULES",
    secret_paths=("/v1/+acl/+[^/]*/",),  # the legacy ACL endpoints
    import_source="importer:ConsulSourceKind",
)
