"""The list of all fuzz targets, covering every parser and request converter.

- Data directory: `on_disk`, `znodes`, `command_line` (`kvstore check`)
- Peers: `peer_protocol`
- Clients: `grpc_methods`, `client_port`, `http_fast_path`, `real_member`, and one module per
  other protocol
- Operators: `configuration`, `kubeconfig`, `backups`, `command_line`, `config_files`, `mesh`,
  `mesh_translation`
- Server responses to the client: `client_side`
- Health check responses: `health_responses`
- Token issuers: `issuer_responses`
- Other datacenters: `other_datacenters`
"""

from __future__ import annotations

from tests.fuzz import client_side, command_line, kubeconfig
from tests.fuzz.core import (
    backups,
    client_port,
    configuration,
    dns_queries,
    grpc_methods,
    health_responses,
    http_fast_path,
    json_api,
    on_disk,
    peer_protocol,
    real_member,
    znodes,
)
from tests.fuzz.extensions import (
    config_files,
    consul_api,
    consul_snapshots,
    eureka_records,
    gateway_quotas,
    issuer_responses,
    mesh,
    mesh_translation,
    other_datacenters,
    query_templates,
    trace_headers,
    ui_api,
    xds_requests,
    zookeeper_nodes,
    zookeeper_requests,
)
from tests.fuzz.registry import Target

__all__ = ("TARGETS",)

TARGETS: tuple[Target, ...] = (
    *on_disk.TARGETS,
    *znodes.TARGETS,
    *backups.TARGETS,
    *peer_protocol.TARGETS,
    *grpc_methods.TARGETS,
    *real_member.TARGETS,
    *client_port.TARGETS,
    *http_fast_path.TARGETS,
    *dns_queries.TARGETS,
    *xds_requests.TARGETS,
    *gateway_quotas.TARGETS,
    *json_api.TARGETS,
    *consul_api.TARGETS,
    *consul_snapshots.TARGETS,
    *query_templates.TARGETS,
    *eureka_records.TARGETS,
    *zookeeper_nodes.TARGETS,
    *ui_api.TARGETS,
    *trace_headers.TARGETS,
    *zookeeper_requests.TARGETS,
    *configuration.TARGETS,
    *config_files.TARGETS,
    *kubeconfig.TARGETS,
    *mesh.TARGETS,
    *mesh_translation.TARGETS,
    *command_line.TARGETS,
    *client_side.TARGETS,
    *health_responses.TARGETS,
    *issuer_responses.TARGETS,
    *other_datacenters.TARGETS,
)

assert len({target.name for target in TARGETS}) == len(TARGETS), "duplicate target name"
