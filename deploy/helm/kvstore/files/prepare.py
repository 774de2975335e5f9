"""Prepares an installation or upgrade from what is already in the namespace. Idempotent.

It rejects a change that would lose data or the quorum, chooses the members' quota, decides
whether they enable authentication, and generates the Secrets that do not exist yet.

Argument: a JSON object with the fields of `Settings`.
"""

import asyncio
import json
import secrets
import sys
from base64 import b64decode, b64encode
from dataclasses import dataclass
from datetime import timedelta
from http import HTTPStatus
from typing import Any

from cryptography import x509

from kvstore.agent.importer.source import SourceError
from kvstore.agent.kubernetes.access import load_access
from kvstore.agent.kubernetes.api import Api, ApiStatusError, Object
from kvstore.security import certificates

CHECKSUM = "kvstore/pod-checksum"
QUOTA = "KVSTORE_QUOTA_BACKEND_BYTES"
SERVER_DEFAULT_QUOTA_BYTES = 2 * 1024**3
ROOT_PASSWORD_FILE = "/etc/kvstore/root/password"
AGENT_USER = "kubernetes-agent"
API_GROUPS = {"statefulsets": "/apis/apps/v1", "jobs": "/apis/batch/v1"}

KEEP = {
    "helm.sh/resource-policy": "keep",
    "argocd.argoproj.io/sync-options": "Prune=false,Delete=false",
    "argocd.argoproj.io/compare-options": "IgnoreExtraneous",
}
"""What this script stores is in no manifest, and must last as long as the volumes."""
LAST_APPLIED = "kubectl.kubernetes.io/last-applied-configuration"
"""`kubectl apply --prune` deletes only objects that have this annotation."""


@dataclass(frozen=True)
class Settings:
    """The values of the release."""

    namespace: str
    name: str
    metadata: Object
    """The labels and annotations of new objects."""
    certificates: dict[str, Any]
    """The `kind`, and the `required` and `optional` hosts, by the name of the Secret."""
    authentication: str
    """The value auth.enabled: `auto`, `true` or `false`."""
    has_own_root_password: bool
    quota_bytes: int
    """The quota that fits the volumes."""
    is_restoring: bool
    replicas: int
    confirmed_members: int
    initial_cluster_state: str
    pod_checksum: str
    allow_quorum_loss: bool


class Namespace:
    """Reads and writes the objects in the release's namespace."""

    def __init__(self, api: Api, settings: Settings) -> None:
        self._api = api
        self._settings = settings

    def _path(self, plural: str) -> str:
        group = API_GROUPS.get(plural, "/api/v1")
        return f"{group}/namespaces/{self._settings.namespace}/{plural}"

    async def get(self, plural: str, name: str) -> Object | None:
        try:
            return await self._api.request("GET", f"{self._path(plural)}/{name}")
        except ApiStatusError as error:
            if error.status != HTTPStatus.NOT_FOUND:
                raise
            return None

    async def claims(self) -> list[Object]:
        """Returns the members' volume claims that exist."""
        found = [
            await self.get("persistentvolumeclaims", f"data-{self._settings.name}-{number}")
            for number in range(self._settings.replicas)
        ]
        return [each for each in found if each]

    async def create(self, plural: str, name: str, fields: Object) -> None:
        metadata = self._settings.metadata | {"name": name}
        metadata["annotations"] = metadata.get("annotations", {}) | KEEP
        await self._api.request("POST", self._path(plural), {"metadata": metadata, **fields})

    async def keep(self, plural: str, stored: Object, fields: Object) -> None:
        """Updates some fields of an object, and protects it from being pruned."""
        annotations = stored["metadata"].get("annotations", {}) | KEEP
        annotations.pop(LAST_APPLIED, None)
        wanted = stored | fields | {"metadata": stored["metadata"] | {"annotations": annotations}}
        if wanted != stored:
            path = f"{self._path(plural)}/{stored['metadata']['name']}"
            await self._api.request("PUT", path, wanted)


async def check_restore(namespace: Namespace, settings: Settings, members: Object | None) -> None:
    """Exits if a restore would replace running members, or if members would start before it ends.

    Members with empty volumes could then bootstrap an empty cluster.
    """
    running = members["spec"]["replicas"] if members else 0
    if running and settings.is_restoring:
        sys.exit(
            f"cannot restore while {running} members exist: uninstall the release and delete its "
            "volumes first"
        )
    if running or settings.is_restoring:
        return
    for number in range(settings.replicas):
        name = f"{settings.name}-restore-{number}"
        job = await namespace.get("jobs", name)
        if job and not job["status"].get("succeeded"):
            sys.exit(
                f"cannot start the members: the Job {name} has not succeeded. Wait for it, or read "
                "its log and restore again"
            )


async def check_replicas(namespace: Namespace, settings: Settings) -> None:
    """Exits if the number of pods changes without a change of the membership."""
    config = await namespace.get("configmaps", f"{settings.name}-cluster")
    if config is None:
        return
    old, new = len(config["data"]["KVSTORE_INITIAL_CLUSTER"].split(",")), settings.replicas
    if old == new:
        return
    if abs(new - old) > 1 or new != settings.confirmed_members:
        sys.exit(
            f"cannot change replicas from {old} to {new}: run `kvstore member add` or `kvstore "
            "member remove` for one member at a time, then set replicas and confirmMembers to the "
            "new number"
        )
    recorded_state = config["data"].get("KVSTORE_INITIAL_CLUSTER_STATE")
    if "existing" not in (settings.initial_cluster_state, recorded_state):
        sys.exit(
            f"cannot change replicas from {old} to {new} before the cluster has formed: wait until "
            "the members are ready, or set initialClusterState to existing if they are"
        )


def checksum_of(members: Object) -> str | None:
    annotations: dict[str, str] = members["metadata"].get("annotations", {})
    return annotations.get(CHECKSUM)


def is_ready(pod: Object | None) -> bool:
    if pod is None or "deletionTimestamp" in pod["metadata"]:
        return False
    conditions = pod["status"].get("conditions", ())
    return any(each["type"] == "Ready" and each["status"] == "True" for each in conditions)


async def check_quorum(namespace: Namespace, settings: Settings, members: Object) -> None:
    """Exits if replacing the pods would interrupt a quorum that the cluster has now.

    Kubernetes replaces the pods from the highest number down, and waits for each to become ready.
    It does not look at the pods with lower numbers.
    """
    if checksum_of(members) == settings.pod_checksum or settings.allow_quorum_loss:
        return
    # A member that is being added or removed does not vote.
    voters = min(members["spec"]["replicas"], settings.replicas)
    pods = [f"{settings.name}-{number}" for number in range(voters)]
    ready = [
        number for number in range(voters) if is_ready(await namespace.get("pods", pods[number]))
    ]
    if not ready:
        return
    down = [pods[number] for number in range(ready[-1]) if number not in ready]
    if down and voters - len(down) - 1 <= voters // 2:
        sys.exit(
            f"cannot upgrade: replacing {pods[ready[-1]]} would interrupt the quorum, because "
            f"these members are not ready: {', '.join(down)}. Repair them first, or set "
            "allowQuorumLoss=true if they need this upgrade to recover"
        )


def was_created_empty(members: Object | None, claims: list[Object]) -> bool:
    """Returns whether this chart has just created the StatefulSet, and the volumes through it.

    `kubectl apply` does that without waiting for hooks. The pods then wait for their quota.
    """
    if members is None or checksum_of(members) is None or members["metadata"]["generation"] > 1:
        return False
    created_at = members["metadata"]["creationTimestamp"]
    return all(each["metadata"]["creationTimestamp"] >= created_at for each in claims)


async def choose_quota(namespace: Namespace, settings: Settings, members: Object | None) -> None:
    """Stores the quota that fits the volumes, but never lowers the quota of existing data."""
    name = f"{settings.name}-quota"
    stored = await namespace.get("configmaps", name)
    claims = await namespace.claims()

    if not (members or claims or settings.is_restoring):
        previous_bytes = 0
    elif stored:
        previous_bytes = int(stored["data"][QUOTA])
    elif was_created_empty(members, claims) and not settings.is_restoring:
        previous_bytes = 0
    else:
        previous_bytes = SERVER_DEFAULT_QUOTA_BYTES
    quota_bytes = max(settings.quota_bytes, previous_bytes)

    fields = {"data": {QUOTA: str(quota_bytes)}}
    if stored:
        await namespace.keep("configmaps", stored, fields)
    else:
        await namespace.create("configmaps", name, fields)
    print(f"the default quota is {quota_bytes} bytes")


def generate_certificate(kind: str, hosts: list[str]) -> Object:
    """Returns the fields of a TLS Secret. It has its own CA, whose key is discarded."""
    authority = certificates.make_authority(f"kvstore {kind} CA")
    pair = certificates.make_certificate(
        authority,
        f"kvstore-{kind}",
        certificates.KeyPurpose.BOTH,
        hosts,
        lifetime=timedelta(days=certificates.AUTHORITY_DAYS),
    )
    entries = {
        "ca.crt": certificates.pem([authority.certificate]).encode(),
        "tls.crt": certificates.pem([pair.certificate]).encode(),
        "tls.key": certificates.private_pem(pair.key),
    }
    data = {name: b64encode(value).decode() for name, value in entries.items()}
    return {"type": "kubernetes.io/tls", "data": data}


def check_hosts(secret: Object, kind: str, hosts: list[str]) -> None:
    """Exits unless the Secret's certificate is valid for all of the hosts."""
    try:
        certificate = x509.load_pem_x509_certificate(b64decode(secret["data"]["tls.crt"]))
    except KeyError, ValueError:
        problem = "has no certificate in tls.crt"
    else:
        names = certificates.extension(certificate, x509.SubjectAlternativeName) or ()
        present = {str(each.value) for each in names}
        missing = [each for each in hosts if each not in present]
        if not missing:
            return
        problem = f"was not generated for the names {', '.join(missing)}"
    sys.exit(
        f"the Secret {secret['metadata']['name']} {problem}: set tls.{kind}.secretName to use your "
        "own certificate, or delete the Secret to generate a new certificate and CA"
    )


async def provide_certificates(namespace: Namespace, settings: Settings) -> None:
    for name, wanted in settings.certificates.items():
        if stored := await namespace.get("secrets", name):
            check_hosts(stored, wanted["kind"], wanted["required"])
            await namespace.keep("secrets", stored, {})
        else:
            fields = generate_certificate(wanted["kind"], wanted["required"] + wanted["optional"])
            await namespace.create("secrets", name, fields)
            print(f"generated the Secret {name}")


async def is_new_release(namespace: Namespace, settings: Settings, members: Object | None) -> bool:
    """Returns whether no member of this release can have served a client yet."""
    # Claims that a user has provided in advance lack the StatefulSet's labels.
    claims = [
        each
        for each in await namespace.claims()
        if each["metadata"].get("labels", {}).get("app.kubernetes.io/component") == "member"
    ]
    if members is None:
        return not claims
    if await namespace.get("configmaps", f"{settings.name}-quota"):
        return False
    # This script has never finished, but `kubectl apply` does not wait for it. It creates this
    # account, which the charts without the script lack, before the StatefulSet.
    account = await namespace.get("serviceaccounts", f"{settings.name}-init")
    return account is not None and all(
        each["metadata"]["creationTimestamp"] >= account["metadata"]["creationTimestamp"]
        for each in (members, *claims)
    )


async def provide_passwords(
    namespace: Namespace, settings: Settings, members: Object | None
) -> None:
    """Generates the passwords of root and the agent, and never replaces one.

    For an existing release without authentication, the entries are empty, which records that.
    """
    name = f"{settings.name}-passwords"
    stored = await namespace.get("secrets", name)
    if settings.authentication == "true":
        is_wanted = True
    elif settings.is_restoring:
        is_wanted = stored is None
    else:
        is_wanted = await is_new_release(namespace, settings, members)

    entries = {"password": "", "password-file": "", "agent": ""}
    if is_wanted:
        entries["agent"] = f"{AGENT_USER}:{secrets.token_hex(24)}"
        if not settings.has_own_root_password:
            entries |= {"password": secrets.token_hex(24), "password-file": ROOT_PASSWORD_FILE}
    data = {key: b64encode(value.encode()).decode() for key, value in entries.items()}
    if stored:
        data |= {key: value for key, value in stored.get("data", {}).items() if value}
        await namespace.keep("secrets", stored, {"data": data})
    else:
        await namespace.create("secrets", name, {"data": data})
    if not (data["password"] or settings.has_own_root_password):
        print("the existing release keeps its authentication setting")


async def main(settings: Settings) -> None:
    api = Api(load_access("", ""))
    try:
        namespace = Namespace(api, settings)
        members = await namespace.get("statefulsets", settings.name)
        await check_restore(namespace, settings, members)
        await check_replicas(namespace, settings)
        if members:
            await check_quorum(namespace, settings, members)
        if settings.authentication != "false":
            await provide_passwords(namespace, settings, members)
        await choose_quota(namespace, settings, members)
        await provide_certificates(namespace, settings)
    except SourceError as error:
        sys.exit(f"cannot prepare the release: {error}")
    finally:
        await api.close()


asyncio.run(main(Settings(**json.loads(sys.argv[1]))))
