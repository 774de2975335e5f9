"""Sets the members' initial cluster state to `existing` as soon as the cluster has formed.

Argument: a JSON object with the `namespace` and `name` of the StatefulSet.
"""

import asyncio
import json
import sys

from kvstore.agent.importer.source import SourceError
from kvstore.agent.kubernetes.access import load_access
from kvstore.agent.kubernetes.api import Api

POLL_INTERVAL_S = 1


async def record_if_ready(api: Api, namespace: str, name: str) -> bool:
    members = await api.request("GET", f"/apis/apps/v1/namespaces/{namespace}/statefulsets/{name}")
    # A member is ready only with a quorum, which can admit the members that have yet to start.
    if not members.get("status", {}).get("readyReplicas"):
        return False
    path = f"/api/v1/namespaces/{namespace}/configmaps/{name}-cluster"
    config = await api.request("GET", path)
    config["data"]["KVSTORE_INITIAL_CLUSTER_STATE"] = "existing"
    await api.request("PUT", path, config)
    return True


async def main(namespace: str, name: str) -> None:
    print("waiting for a member to become ready")
    api = Api(load_access("", ""))
    try:
        while True:
            try:
                if await record_if_ready(api, namespace, name):
                    break
            except SourceError as error:
                print(f"cannot record the cluster's state yet: {error}", file=sys.stderr)
            await asyncio.sleep(POLL_INTERVAL_S)
    finally:
        await api.close()
    print("the cluster exists: members with empty volumes will not bootstrap another one")


asyncio.run(main(**json.loads(sys.argv[1])))
