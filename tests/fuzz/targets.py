"""The list of all fuzz targets, covering every parser and request converter.

- Data directory: `on_disk`, `command_line` (`kvstore check`)
- Peers: `between_members`
- Clients: `grpc_methods`, `front_doors`, `whole_member`, and one module per other protocol
- Operators: `operators`, `backups`, `command_line`, `mesh`, `mesh_answers`
- Server responses to the client: `client_side`
- Health check responses: `check_answers`
- Token issuers: `issuer_answers`
- Other datacenters: `other_datacenters`
"""

from __future__ import annotations

from tests.fuzz import (
    backups,
    between_members,
    check_answers,
    client_side,
    command_line,
    consul_door,
    discovery_door,
    dns_door,
    eureka_door,
    front_doors,
    gateway_door,
    grpc_methods,
    issuer_answers,
    json_door,
    mesh,
    mesh_answers,
    on_disk,
    operators,
    other_datacenters,
    page_door,
    whole_member,
)
from tests.fuzz.registry import Target

__all__ = ("TARGETS",)

TARGETS: tuple[Target, ...] = (
    *on_disk.TARGETS,
    *backups.TARGETS,
    *between_members.TARGETS,
    *grpc_methods.TARGETS,
    *whole_member.TARGETS,
    *front_doors.TARGETS,
    *dns_door.TARGETS,
    *discovery_door.TARGETS,
    *gateway_door.TARGETS,
    *json_door.TARGETS,
    *consul_door.TARGETS,
    *eureka_door.TARGETS,
    *page_door.TARGETS,
    *operators.TARGETS,
    *mesh.TARGETS,
    *mesh_answers.TARGETS,
    *command_line.TARGETS,
    *client_side.TARGETS,
    *check_answers.TARGETS,
    *issuer_answers.TARGETS,
    *other_datacenters.TARGETS,
)

assert len({target.name for target in TARGETS}) == len(TARGETS), "duplicate target name"
