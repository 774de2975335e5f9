"""Explains how requests are routed and why they fail.

It uses the same functions that translate resources for proxies.
"""

from __future__ import annotations

from kvstore.extensions.mesh.explain.explanation import Explanation, explain
from kvstore.extensions.mesh.explain.findings import ExplainFinding
from kvstore.extensions.mesh.explain.routes import DestinationSummary, RouteSummary

__all__ = ("Explanation", "ExplainFinding", "DestinationSummary", "RouteSummary", "explain")
