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
