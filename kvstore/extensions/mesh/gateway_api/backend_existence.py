"""Decides whether the backend of a route exists.

The Gateway API distinguishes a backend that does not exist (500, `BackendNotFound`) from one
without ready endpoints (503). Proxies, status, `explain` and `lint` all use this definition. A host
exists if any of these is true:

- A Service resource has its name.
- A ServiceEntry that applies to the client's namespace has the host.
- A WorkloadEntry names it in the label `app`.
- It has a registered instance in any status, or the registry's history has one.
- It is an external name (`kind: Hostname`), which proxies resolve through DNS.

A service therefore survives a crash or a redeployment of all its instances. The result depends on
replicated state alone, so all members agree, also after a restart.

The port is irrelevant: an unknown port selects the main port
(`kvstore.extensions.mesh.envoy.backends`), and `lint` warns about it.
"""

from __future__ import annotations

from collections.abc import Container

from kvstore.extensions.mesh.names import Host
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.extensions.mesh.policy.precedence import applies_to, workload_entries_of
from kvstore.model.fields import ServiceName


def backend_exists(
    policies: Policies, registered: Container[ServiceName], host: Host, namespace: str
) -> bool:
    """Whether a host exists for clients in `namespace`. `registered` contains the services that
    have an instance, or have had one."""
    name = host.service
    if name is None or name in registered or host.name in policies.kubernetes_by_host:
        return True
    entries = policies.entries_by_host.of(host.name)
    if any(applies_to(policies, entry, host, namespace) for _, entry in entries):
        return True
    return bool(workload_entries_of(policies, name.namespace, {"app": name.service}))


def not_found_message(host: Host) -> str:
    """Describes a backend that does not exist, and the remedy."""
    return f"service {host} not found: register an instance, or declare it in a Service resource"
