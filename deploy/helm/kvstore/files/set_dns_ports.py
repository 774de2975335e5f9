"""Gives the Service for DNS the ports that a new installation would have.

DNS uses one port number for TCP and UDP. A client-side patch identifies ports by number alone, so
it applies the changes of both to the first. And when a Service first needs node ports, Kubernetes
gives both protocols the same one only if the Service is new.

The Job's name depends on the ports. Helm deletes the Job when they change, but `kubectl apply` does
not, so a return to earlier ports would find their Job completed. A Job that kubectl has created
therefore deletes itself, and runs after every `kubectl apply`.

Argument: a JSON object with the `namespace` and `name` of the Service, and its desired `spec`.
"""

import asyncio
import json
import os
import sys
from typing import Any

from kvstore.agent.importer.source import SourceError
from kvstore.agent.kubernetes.access import load_access
from kvstore.agent.kubernetes.api import Api

FIELD_MANAGER = "kvstore-dns-ports"
KUBECTL_MANAGERS = {"kubectl-client-side-apply", "kubectl"}
"""The field managers of `kubectl apply`, without and with --server-side."""


async def set_ports(api: Api, path: str, spec: dict[str, Any]) -> None:
    service = await api.request("GET", path)
    current = service["spec"]["ports"]
    allocated = {"nodePort": current[0]["nodePort"]} if "nodePort" in current[0] else {}
    desired = [allocated | port for port in spec["ports"]]
    if current != desired:
        service["spec"]["ports"] = desired
        service = await api.request("PUT", f"{path}?fieldManager={FIELD_MANAGER}", service)
    # Fields that stayed in this Job's ownership would conflict with a later server-side apply.
    owners = service["metadata"].get("managedFields", [])
    others = [each for each in owners if each["manager"] != FIELD_MANAGER]
    if others != owners:
        service["metadata"]["managedFields"] = others or [{}]  # An empty list would be ignored.
        await api.request("PUT", path, service)


async def main(namespace: str, name: str, spec: dict[str, Any]) -> None:
    api = Api(load_access("", ""))
    job_path = f"/apis/batch/v1/namespaces/{namespace}/jobs/{os.environ['JOB_NAME']}"
    try:
        # The Role allows this only to the latest Job, so an earlier one cannot restore its ports.
        job = await api.request("GET", job_path)
        await set_ports(api, f"/api/v1/namespaces/{namespace}/services/{name}", spec)
        managers = {each["manager"] for each in job["metadata"].get("managedFields", [])}
        if managers & KUBECTL_MANAGERS:
            await api.request("DELETE", f"{job_path}?propagationPolicy=Background")
    except SourceError as error:
        sys.exit(f"cannot set the ports of the Service {name}: {error}; the Job will retry")
    finally:
        await api.close()
    print(f"the Service {name} has its ports for TCP and UDP")


asyncio.run(main(**json.loads(sys.argv[1])))
