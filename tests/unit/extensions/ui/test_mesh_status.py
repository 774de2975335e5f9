"""The HTTP API reports Gateway status, including ACKs of gateways connected to other members."""

from __future__ import annotations

import json
from pathlib import Path

from kvstore.extensions.mesh.proxies import GatewayAck
from kvstore.extensions.mesh.resources.common_types import GATEWAY_LABELS
from tests.support.event_loops import on_loop
from tests.support.in_process.mesh_services import proxy_services
from tests.support.mesh.gateway_api import gateway
from tests.support.ui.site import site
from tests.unit.registry.cluster import payment, register
from tests.unit.store.member.nodes import put


@on_loop
async def test_a_gateway_at_another_member_programs_a_listener(tmp_path: Path) -> None:
    async with site(tmp_path, "a", "b") as opened:
        node = (await opened.world.leader()).member
        (other,) = (
            proxy_services(api).discovery
            for name, api in opened.apis.items()
            if name != node.config.name
        )
        process = payment(1, ttl_s=3600, service="gateway", metadata=GATEWAY_LABELS)
        await register(node, process)
        edge = gateway() | {"metadata": {"name": "edge"}}
        await put(node, b"/kvstore/mesh/kubernetesgateway/default/edge", json.dumps(edge).encode())
        await opened.world.registries[node.config.name].catalog.wait_in_sync()

        async def programmed(revision: int) -> str:
            other.gateway_acks = lambda: [GatewayAck(str(process.name), revision, {})]
            response = await opened.get("/api/v1/mesh/policies", member=node.config.name)
            (resource,) = json.loads(response.text)["policies"]
            return str(resource["status"]["conditions"][1]["status"])

        assert await programmed(node.revision - 1) == "False"
        assert await programmed(node.revision) == "True"
