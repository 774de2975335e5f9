"""Addresses, ports and timeouts for transparent interception."""

from __future__ import annotations

from ipaddress import ip_network
from typing import Final

VIRTUAL: Final = ip_network("240.240.0.0/16")
"""Reserved range for the virtual addresses of upstreams, as in Istio."""
LISTEN_PORT: Final = 15_001
"""Port to which the application's connections are redirected. The application cannot use it."""
DNS_PORT: Final = 15_053
"""Port of the agent's DNS resolver in a shared network namespace."""
GROUP: Final = 15_001
"""Group ID of the agent and Envoy in a shared network namespace. Their traffic is not
redirected."""
NAME_SERVER: Final = "127.0.0.53"
"""Address of the DNS resolver inside the application's namespace."""

SETUP_S: Final = 10.0
"""Timeout for setting up the network."""
FIREWALL_POLL_S: Final = 1.0
"""Polling interval for the host's addresses and claimed ports."""
DNS_TIMEOUT_S: Final = 4.0
"""Total timeout for the host's name servers. Resolvers retry after 5 s."""
ANSWER_TTL_S: Final = 30
"""TTL of the DNS records for virtual addresses, which never change while the application runs."""
REFRESH_S: Final = 5.0
"""Refresh interval for cached names."""
LOOKUP_TIMEOUT_S: Final = 1.0
"""Timeout for looking up a name in the cluster, and the retry delay after a failure."""
LISTENER_TIMEOUT_S: Final = 3.0
"""Time allowed for Envoy to start listening for a new upstream."""
LISTENER_POLL_S: Final = 0.005
"""Initial delay of the exponential backoff for polling that."""
NAMES_MAX: Final = 4_096
"""Size of the name cache."""
PORTS_MAX: Final = 1_024
"""Maximum total number of upstream ports, matching the members' limit (`CALLS_MAX` in
`kvstore.extensions.mesh.envoy`)."""
