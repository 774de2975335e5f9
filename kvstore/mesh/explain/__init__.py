"""Explains how requests are routed and why they fail.

It uses the same functions that translate resources for proxies.
"""

from __future__ import annotations

from kvstore.mesh.explain.explanation import Explanation, explain
from kvstore.mesh.explain.findings import ExplainFinding
from kvstore.mesh.explain.routes import DestinationSummary, RouteSummary

__all__ = ("Explanation", "ExplainFinding", "DestinationSummary", "RouteSummary", "explain")
